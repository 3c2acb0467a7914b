"""Deletes events that wait, and what flows remember of them. All functions raise BrokerError."""

from postroom.brokers.base import Broker
from postroom.brokers.questions import Unconfirmed
from postroom.extensions.flows import cancelling
from postroom.extensions.results.results import results_beside
from postroom.extensions.results.states import FlowState


def cancel_waiting_event(broker: Broker, queue: str, event_id: str) -> bool | None:
    """Cancels an event that is not running, or a flow that has begun, even one that waits without an event. Returns
    False if it runs, has ended or does not exist, and None if the broker cannot tell whether it was there. Raises
    Unconfirmed if it may still run, because its consumer does not answer."""
    is_unconfirmed = False

    def cancel_in_broker() -> bool | None:
        nonlocal is_unconfirmed
        answer = broker.cancel(queue, event_id, False)
        is_unconfirmed = answer is None and broker.deletes_events
        return answer

    answer = cancelling.cancel(broker, queue, event_id, False, cancel_in_broker)
    if is_unconfirmed:
        raise Unconfirmed(queue, event_id)
    return answer


def purge_queue(broker: Broker, queue: str) -> int:
    """Deletes the ready and delayed events, and the flows that wait without one. Returns how many."""
    deleted = broker.purge(queue)
    stored = results_beside(broker, queue)
    return deleted + (0 if stored is None else stored.forget_flows(FlowState.WAITING, FlowState.SLEEPING))


def purge_dead_letters(broker: Broker, queue: str) -> int:
    """Deletes the queue's dead letters and the stored state of its dead flows. Returns the number of letters."""
    deleted = broker.purge_dead(queue)
    stored = results_beside(broker, queue)
    if stored is not None:
        stored.forget_flows(FlowState.DEAD)
    return deleted
