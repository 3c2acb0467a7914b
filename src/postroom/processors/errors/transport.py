"""A transport for Sentry's Python SDK that reports errors through the queue instead of HTTP."""

import logging
from typing import TYPE_CHECKING

from .collect import collect

try:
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

    def capture_envelope(self, envelope: "Envelope") -> None:
        try:
            event = envelope.get_event()
            if event is not None:
                collect(dict(event))
        except Exception:
            log.warning(
                "an error of the application could not be collected, so it is missing from the list of errors",
                exc_info=True,
            )
