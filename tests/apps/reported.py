"""The queues of ``shapes.py``, in an application that has started Sentry's SDK."""

from typing import TYPE_CHECKING

import sentry_sdk
from sentry_sdk.transport import Transport

from . import shapes  # noqa: F401  # declares the queues
from .acts import note

if TYPE_CHECKING:
    from sentry_sdk.envelope import Envelope


class Noted(Transport):
    """Notes each report instead of sending it."""

    def capture_envelope(self, envelope: Envelope) -> None:
        event = envelope.get_event()
        if event is not None and "message" in event:
            note("reported", tags=event["tags"], message=event["message"], name=event["transaction"])
        elif event is not None:
            raised = event["exception"]["values"][-1]
            functions = [frame["function"] for frame in raised["stacktrace"]["frames"]]
            note("reported", tags=event["tags"], error=raised["type"], functions=functions, name=event["transaction"])


# Its integrations would import every framework that is installed here.
sentry_sdk.init(transport=Noted(), auto_enabling_integrations=False)
