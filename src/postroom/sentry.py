"""The spans from which Sentry builds its page Queues.

Version 2 of Sentry's SDK sends spans as parts of a transaction, unless it is told to stream them. Later versions
always stream them. The two ways have different functions.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Final

import sentry_sdk
from sentry_sdk.integrations import Integration

from postroom.base.signals import Drop, Retry
from postroom.base.wire.headers import is_first_start
from postroom.base.wire.message import Message
from postroom.extend import deciding_error_of_attempt
from postroom.extensions.sentry import INTEGRATION

if TYPE_CHECKING:
    from postroom.extend import Attempt

__all__ = ["PostroomIntegration"]

_ORIGIN: Final = "auto.queue.postroom"


class PostroomIntegration(Integration):
    """Sends a span for each enqueue and each attempt, which count towards your quota at Sentry.

    Pass an instance to ``sentry_sdk.init(integrations=[…])``, with a ``traces_sample_rate``, in web processes and
    workers. Errors are reported without it.
    """

    identifier = INTEGRATION

    @staticmethod
    def setup_once() -> None:
        pass  # Nothing needs to be patched, because ``extensions.sentry`` calls the methods below.

    def publish_span(self, queue: str, messages: Sequence[Message]) -> AbstractContextManager[object]:
        parent = sentry_sdk.traces.get_current_span() if _streams_spans() else sentry_sdk.get_current_span()
        if parent is None:
            return nullcontext()
        return _start_span("queue.publish", queue, _describe(queue, messages))

    @contextmanager
    def process_span(self, attempt: "Attempt", transaction: Any) -> Iterator[None]:
        name = attempt.event_name or attempt.queue
        event = attempt.events[0]
        attributes = _describe(attempt.queue, attempt.messages)
        attributes["messaging.message.retry.count"] = event.attempt - 1
        if is_first_start(attempt.messages[0].headers):
            attributes["messaging.message.receive.latency"] = 1000 * max(0.0, attempt.started - event.published)
        with ExitStack() as spans:
            if _streams_spans():
                attributes["sentry.segment.name.source"] = "task"
            else:
                transaction.name = name
                transaction.op = "queue.task.postroom"
                transaction.source = "task"
                transaction.set_status("ok")
                spans.enter_context(sentry_sdk.start_transaction(transaction))
            spans.enter_context(_start_span("queue.process", name, attributes))
            try:
                yield
            except BaseException as error:
                if isinstance(deciding_error_of_attempt(error), Retry | Drop):
                    spans.close()  # These are not errors, so the spans must end without them.
                raise


def _streams_spans() -> bool:
    if not hasattr(sentry_sdk, "start_transaction"):
        return True
    return sentry_sdk.get_client().options.get("trace_lifecycle") == "stream"


def _start_span(operation: str, name: str, attributes: dict[str, Any]) -> AbstractContextManager[object]:
    if _streams_spans():
        return sentry_sdk.traces.start_span(name, {"sentry.op": operation, "sentry.origin": _ORIGIN, **attributes})
    span = sentry_sdk.start_span(op=operation, name=name, origin=_ORIGIN)
    span.set_status("ok")
    for attribute, value in attributes.items():
        span.set_data(attribute, value)
    return span


def _describe(queue: str, messages: Sequence[Message]) -> dict[str, Any]:
    attributes: dict[str, Any] = {"messaging.system": "postroom", "messaging.destination.name": queue}
    if len(messages) == 1:
        attributes["messaging.message.id"] = messages[0].id
        attributes["messaging.message.body.size"] = len(messages[0].body)
    else:
        attributes["messaging.batch.message_count"] = len(messages)
    return attributes
