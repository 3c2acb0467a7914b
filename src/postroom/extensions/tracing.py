"""OpenTelemetry: puts a publish, its consume, and the events that the handler publishes into one trace.

It applies only if the application has imported OpenTelemetry's SDK. The context travels in the headers that the
configured propagators write, so a retry belongs to the same trace, and other programs can continue it.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from opentelemetry import propagate, trace
from opentelemetry.context import Context, attach, detach

from postroom.base.masking import job_secrets
from postroom.base.signals import Drop, Retry
from postroom.base.wire.event import Event
from postroom.base.wire.headers import name_of
from postroom.base.wire.message import Message
from postroom.extend import ConsumeMiddleware, deciding_error_of_attempt, running


class Tracing(ConsumeMiddleware):
    """Adds a span to each publish and to each consume."""

    def __init__(self) -> None:
        super().__init__(_consuming)

    @contextmanager
    def around_publish(self, queue: str, messages: list[Message]) -> Iterator[None]:
        """Opens a span for a publish. The messages get its context, unless their publisher has given them another."""
        attributes = _attributes("send", queue, [message.id for message in messages])
        if len(messages) == 1:
            attributes["messaging.message.body.size"] = len(messages[0].body)
            if name := name_of(messages[0].headers):
                attributes["postroom.job"] = name
        tracer = trace.get_tracer("postroom")
        with tracer.start_as_current_span(
            f"send {queue}", kind=trace.SpanKind.PRODUCER, attributes=attributes
        ) as span:
            context: dict[str, str] = {}
            propagate.inject(context)
            for message in messages:
                if context.keys().isdisjoint(message.headers) or not _span_of(_extract(message.headers)).is_valid:
                    for name, value in context.items():
                        message.headers.setdefault(name, value)
            try:
                yield
            except BaseException as error:
                span.set_attribute("error.type", _error_type(error))
                raise


def _consuming(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
    """Opens a span for a consume, with a link to the publish of each event. It continues the trace of a single event,
    and has its baggage. A batch has a trace of its own."""
    contexts = [_extract(event.headers) for event in events]
    attributes = _attributes("process", queue, [event.id for event in events])
    attempt = running.get()
    if attempt is not None and attempt.event_name:
        attributes["postroom.job"] = attempt.event_name
    with (
        _attached(contexts[0] if len(events) == 1 else Context()),
        trace.get_tracer("postroom").start_as_current_span(
            f"process {queue}",
            kind=trace.SpanKind.CONSUMER,
            attributes=attributes,
            links=[trace.Link(publish_span) for publish_span in map(_span_of, contexts) if publish_span.is_valid],
            record_exception=False,
            set_status_on_exception=False,
        ) as span,
    ):
        try:
            yield
        except BaseException as error:
            cause = deciding_error_of_attempt(error)
            if isinstance(cause, Retry | Drop):  # these are not errors
                raise
            span.set_attribute("error.type", _error_type(cause))
            span.record_exception(job_secrets.masked_exception(error))
            span.set_status(trace.StatusCode.ERROR, type(cause).__name__)
            raise


def _extract(headers: Mapping[str, object]) -> Context:
    return propagate.extract({name: str(value) for name, value in headers.items()}, Context())


def _span_of(context: Context) -> trace.SpanContext:
    return trace.get_current_span(context).get_span_context()


@contextmanager
def _attached(context: Context) -> Iterator[None]:
    token = attach(context)
    try:
        yield
    finally:
        detach(token)


def _attributes(operation: str, queue: str, ids: list[str]) -> dict[str, str | int]:
    """Returns a span's attributes, named as in https://opentelemetry.io/docs/specs/semconv/messaging/."""
    attributes: dict[str, str | int] = {
        "messaging.system": "postroom",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": queue,
    }
    if len(ids) == 1:
        attributes["messaging.message.id"] = ids[0]
    else:
        attributes["messaging.batch.message_count"] = len(ids)
    return attributes


def _error_type(error: BaseException) -> str:
    """Returns the name of an exception's class, such as ``ValueError`` or ``shop.errors.SoldOut``."""
    kind = type(error)
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
