"""The spans from which Sentry builds its page Queues."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, Final

import sentry_sdk
from sentry_sdk.integrations import DidNotEnable, Integration

from postroom.base.signals import Drop, Retry
from postroom.base.wire.headers import is_first_start
from postroom.base.wire.message import Message
from postroom.extend import Attempt, deciding_error_of_attempt
from postroom.extensions.sentry import INTEGRATION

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
        # Nothing needs to be patched, because ``extensions.sentry`` calls the methods below.
        if sentry_sdk.VERSION.startswith("2."):
            raise DidNotEnable("PostroomIntegration needs version 3 of the SDK: pip install --upgrade sentry-sdk")

    def publish_span(self, queue: str, messages: Sequence[Message]) -> AbstractContextManager[object]:
        if sentry_sdk.get_current_span() is None:
            return nullcontext()
        return _start_span("queue.publish", queue, _describe(queue, messages))

    @contextmanager
    def process_span(self, attempt: Attempt) -> Iterator[None]:
        name = attempt.event_name or attempt.queue
        event = attempt.events[0]
        attributes = _describe(attempt.queue, attempt.messages)
        attributes["messaging.message.retry.count"] = event.attempt - 1
        if is_first_start(attempt.messages[0].headers):
            attributes["messaging.message.receive.latency"] = 1000 * max(0.0, attempt.started - event.published)
        attributes["sentry.segment.name.source"] = "task"
        with ExitStack() as spans:
            spans.enter_context(_start_span("queue.process", name, attributes))
            try:
                yield
            except BaseException as error:
                if isinstance(deciding_error_of_attempt(error), Retry | Drop):
                    spans.close()  # These are not errors, so the spans must end without them.
                raise


def _start_span(operation: str, name: str, attributes: dict[str, Any]) -> AbstractContextManager[object]:
    return sentry_sdk.start_span(
        name=name, attributes={"sentry.op": operation, "sentry.origin": _ORIGIN, **attributes}
    )


def _describe(queue: str, messages: Sequence[Message]) -> dict[str, Any]:
    attributes: dict[str, Any] = {"messaging.system": "postroom", "messaging.destination.name": queue}
    if len(messages) == 1:
        attributes["messaging.message.id"] = messages[0].id
        attributes["messaging.message.body.size"] = len(messages[0].body)
    else:
        attributes["messaging.batch.message_count"] = len(messages)
    return attributes
