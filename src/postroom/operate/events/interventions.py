"""Stops running events, and runs delayed ones now. All functions raise BrokerError."""

from postroom.base.wire.retries import awaits_retry
from postroom.base.wire.states import CancelOutcome
from postroom.brokers.base import Broker
from postroom.brokers.questions import CancelMode, CancelUnconfirmed


def stop_running_event(broker: Broker, queue: str, event_id: str) -> bool:
    """Asks the consumers to stop an event and make it a dead letter. Returns whether one of them does. Raises
    CancelUnconfirmed if the one that holds it does not answer."""
    outcome = broker.cancel_in_hand(queue, event_id, CancelMode.BURY)
    if outcome is CancelOutcome.UNCONFIRMED and broker.shows_in_hand(queue, event_id):
        raise CancelUnconfirmed(queue, event_id)
    return outcome is CancelOutcome.CANCELLED


def retry_delayed_event(broker: Broker, queue: str, event_id: str) -> bool:
    """Makes a delayed event due now. Returns whether it was delayed."""
    return broker.make_due_by_id(queue, event_id) > 0


def retry_failed_events(broker: Broker, queue: str) -> int:
    """Makes a queue's delayed events due now if they have failed or were postponed. Returns how many."""
    return broker.make_due(queue, awaits_retry)
