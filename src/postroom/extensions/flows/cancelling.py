"""What ``cancel_event`` does for a flow, and for an event that a flow waits for.

A frozen or disconnected consumer may still run one step after the cancellation, even after the compensation. On
RabbitMQ, which has no tombstones, it may run a flow that had not begun to its end.

Cancelling a step's own event in a transaction of the broker's PostgreSQL database does not tell its flow, which keeps
waiting until it is cancelled too.
"""

from collections.abc import Callable
from threading import TIMEOUT_MAX
from typing import Final

from postroom.base.system.threads import call_with_timeout
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import signals_queue
from postroom.base.wire.states import CancelOutcome
from postroom.base.wire.step_key import step_key_in
from postroom.errors import BrokerError
from postroom.extend import Broker, CancelRequest, Ending, current, has_flows, is_remote, send_messages
from postroom.extend import broker as current_broker
from postroom.extensions.results.results import find_results
from postroom.extensions.results.states import NOT_ENDED, FlowState

from . import signals
from .failure import FinalFailure
from .messages import FlowCancellation, message_for
from .record import stored_in
from .store import FlowStore

TRANSACTION_TIMEOUT: Final = 2.0
"""Seconds for which a cancellation in a transaction waits for the broker, if it has to ask."""


def cancel_event(request: CancelRequest, proceed: Callable[[], CancelOutcome]) -> CancelOutcome:
    """Cancels an event, and also its flow if it has one, for ``Extension.cancel``. In a transaction the flow is
    cancelled by a signal that is published at the commit. ``proceed`` cancels the event in the broker."""
    if request.broker is not None:
        return cancel(request.broker, request, proceed)
    queue = request.queue
    event_id = request.event_id
    if request.connection is None and not current().in_transaction():
        return cancel(current_broker(), request, proceed) if _may_have_flow(queue, event_id) else proceed()
    # The cancellation takes effect at the commit, so a worker carries it out.
    is_flow = _may_have_flow(queue, event_id, TRANSACTION_TIMEOUT)
    outcome = proceed()
    if is_flow:
        _send_signal(request)
    return outcome


def _send_signal(request: CancelRequest) -> None:
    """Has a worker of the flow carry out the cancellation."""
    signal = message_for(FlowCancellation(request.event_id, running=request.running, repeat=True))
    send_messages(signals_queue(request.queue), [signal], connection=request.connection)


def cancel(broker: Broker, request: CancelRequest, proceed: Callable[[], CancelOutcome]) -> CancelOutcome:
    """Cancels a flow that has begun, or else its event by calling ``proceed``. An erasure leaves no tombstone,
    because the id itself may be what has to be erased."""
    queue = request.queue
    event_id = request.event_id
    results = find_results(broker, queue)
    row = None if results is None else results.one(event_id)
    if row is None and broker.results is None and is_remote(queue) and signals.has_flow(queue):
        # The other service may keep its flows in a database that this one cannot read.
        proceed()
        _send_signal(request)
        return CancelOutcome.DEFERRED
    if results is None:
        return proceed()
    store = FlowStore(queue, broker)
    if row is not None and row.state in NOT_ENDED:
        return signals.cancel_now(store, event_id, running=request.running, stored=stored_in(row))
    if row is not None and _is_flow(broker, queue):
        if row.state == FlowState.CANCELLED:
            return signals.cancel_now(store, event_id, running=request.running, stored=stored_in(row))
        return CancelOutcome.TOO_LATE  # An event that is left may still have to pass on the flow's result.
    outcome = proceed()
    if outcome is CancelOutcome.TOO_LATE:
        return outcome
    if outcome and request.erasure is None and broker.deletes_events and _is_flow(broker, queue):
        store.leave_tombstone(event_id)
    row = results.one(event_id)
    if row is not None and row.state in NOT_ENDED:
        # The flow has begun just now, and the broker may have deleted the event that it needs.
        signal = FlowCancellation(event_id, running=request.running, repeat=True)
        signals.send_cancellation(store, signal, stored_in(row))
    return outcome


def fail_step(ending: Ending) -> None:
    """Fails the step that waits for a cancelled event. A child flow that has begun does that when it has ended."""
    event = ending.message
    if h.STEP not in event.headers:
        return
    key = step_key_in(event)
    child = FlowStore(ending.queue, ending.broker).results.one(event.id)
    if child is None or child.state not in NOT_ENDED:
        FlowStore(key.queue, ending.broker).fail_item(key, FinalFailure("EventCancelled", "its job was cancelled"))


def _is_flow(broker: Broker, queue: str) -> bool:
    return signals.has_flow(queue) or has_flows(queue, broker.queues())


def _may_have_flow(queue: str, event_id: str, timeout: float = TIMEOUT_MAX) -> bool:
    """Returns whether the queue's handler is a flow. A process that has not imported the handler asks the broker for
    an unfinished flow with this id, or a queue for signals. Without an answer within ``timeout`` seconds, it raises
    BrokerError."""
    if queue in current().registry.assignments or is_remote(queue):
        return signals.has_flow(queue)

    def ask() -> bool:
        broker = current_broker()
        results = None if broker.results is None else find_results(broker, queue)
        if results is None:
            return False
        row = results.one(event_id)
        return (row is not None and row.state in NOT_ENDED) or has_flows(queue, broker.queues())

    try:
        return call_with_timeout(ask, "postroom-cancel", timeout)
    except (BrokerError, TimeoutError) as error:
        reason = str(error) or "the broker does not answer"
        raise BrokerError(
            f"{event_id} is not cancelled, because this process cannot tell whether {queue} is a flow ({reason}). "
            "Try again, or import the module that defines it"
        ) from error
