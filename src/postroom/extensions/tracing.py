"""OpenTelemetry: puts a publish, its consume, and the events that the worker publishes into one trace.

It applies only if the application has imported OpenTelemetry's SDK. The context travels in the W3C headers
``traceparent`` and ``tracestate``, so a retry belongs to the same trace, and other programs can continue it.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from postroom.base.signals import Drop, Retry
from postroom.base.wire.event import Event
from postroom.base.wire.message import Message
from postroom.extend import ConsumeMiddleware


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
        tracer = trace.get_tracer("postroom")
        with tracer.start_as_current_span(
            f"send {queue}", kind=trace.SpanKind.PRODUCER, attributes=attributes
        ) as span:
            context: dict[str, str] = {}
            TraceContextTextMapPropagator().inject(context)
            for message in messages:
                if "traceparent" not in message.headers:
                    message.headers.update(context)
            try:
                yield
            except BaseException as error:
                span.set_attribute("error.type", _name(error))
                raise


def _consuming(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
    """Opens a span for a consume. It continues the trace of its event. A batch has a trace of its own, with links to
    those of its events."""
    headers = [{name: str(value) for name, value in event.headers.items()} for event in events]
    contexts = [TraceContextTextMapPropagator().extract(each, Context()) for each in headers]
    with trace.get_tracer("postroom").start_as_current_span(
        f"process {queue}",
        contexts[0] if len(events) == 1 else Context(),
        trace.SpanKind.CONSUMER,
        _attributes("process", queue, [event.id for event in events]),
        [trace.Link(trace.get_current_span(each).get_span_context()) for each in contexts]
        if len(events) > 1
        else None,
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        try:
            yield
        except (Retry, Drop):  # these are not errors
            raise
        except BaseException as error:
            span.set_attribute("error.type", _name(error))
            span.record_exception(error)
            span.set_status(trace.StatusCode.ERROR, type(error).__name__)
            raise


def _attributes(operation: str, queue: str, ids: list[str]) -> dict[str, str | int]:
    """Returns a span's attributes, named as in https://opentelemetry.io/docs/specs/semconv/messaging/."""
    return {
        "messaging.system": "postroom",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": queue,
        **({"messaging.message.id": ids[0]} if len(ids) == 1 else {"messaging.batch.message_count": len(ids)}),
    }


def _name(error: BaseException) -> str:
    """Returns the name of an exception's class, such as ``ValueError`` or ``shop.errors.SoldOut``."""
    kind = type(error)
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
