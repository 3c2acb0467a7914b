"""Finds alerts that were not delivered, in the stream of the consumer that sends them."""

import time
from typing import Final

from msgspec import Struct

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem, with_cause
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import TypedStream
from postroom.core.runtime.runtime import settings

ALERTS_STREAM: Final = "alerts.stream"
MAX_RECORD_AGE: Final = 300.0
"""Seconds for which a record shows that consumers send alerts, to a process that lacks the setting."""


class _PartialAlertRecord(Struct):
    """The part of ``alerts.AlertRecord`` that is needed here."""

    at: float
    delivery_error: str = ""


def find_undelivered_alerts(broker: Broker) -> list[Problem]:
    """Returns a problem if the latest alert was not delivered. Raises BrokerError."""
    is_configured = settings().alerts is not None
    if not is_configured and not broker.polls_cheaply:
        return []
    record = TypedStream(broker, ALERTS_STREAM, _PartialAlertRecord).latest()
    if record is None or not record.delivery_error:
        return []
    if not is_configured and time.time() - record.at >= MAX_RECORD_AGE:
        return []
    description = with_cause("The latest alert was not delivered. You may miss problems.", record.delivery_error)
    return [
        Problem(
            level=Level.CRITICAL,
            state=CheckState.UNDELIVERED_ALERT,
            subject="alerts",
            what=description,
            remedy="postroom doctor --test-alert",
        )
    ]
