"""A transport for Sentry's Python SDK that reports errors through the queue instead of HTTP."""

import logging
from functools import cache
from typing import TYPE_CHECKING, Any

from .collect import collect
from .sensitive import mark_sensitive

try:
    from sentry_sdk import get_client
    from sentry_sdk.scope import add_global_event_processor
    from sentry_sdk.transport import Transport
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"QueueTransport needs Sentry's SDK: pip install 'postroom[errors]' ({error})", name=error.name
    ) from None

if TYPE_CHECKING:
    from sentry_sdk.envelope import Envelope

log = logging.getLogger("postroom")


class QueueTransport(Transport):
    """Collects the SDK's errors in this process: ``sentry_sdk.init(transport=QueueTransport())``. It needs no DSN,
    never blocks, and never raises."""

    def __init__(self, options: dict[str, Any] | None = None) -> None:
        super().__init__(options)
        _add_event_processor()

    def capture_envelope(self, envelope: Envelope) -> None:
        try:
            event = envelope.get_event()
            if event is not None:
                collect(dict(event))
        except Exception:
            log.warning(
                "an error of the application could not be collected, so it is missing from the list of errors",
                exc_info=True,
            )


@cache
def _add_event_processor() -> None:
    """Adds the processor once, because it stays for the life of the process."""
    add_global_event_processor(_process_event)


def _process_event(event: Any, hint: Any) -> Any:
    """Marks only the errors that a ``QueueTransport`` will get. The marks contain secrets, which must not be sent
    to the server of another client."""
    is_error = event.get("type") in (None, "error")
    if is_error and isinstance(get_client().transport, QueueTransport):
        mark_sensitive(event, hint)
    return event
