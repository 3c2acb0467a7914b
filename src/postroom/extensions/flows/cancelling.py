"""What ``cancel_event`` does for a flow, and for an event that a flow waits for."""

import logging
from collections.abc import Callable
from threading import TIMEOUT_MAX
from typing import Final

from postroom.base.system.threads import apart
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import SIGNALS_SUFFIX
from postroom.errors import BrokerError, SettingsError
from postroom.extend import Broker, CancelRequest, broker, current, send_messages
from postroom.extensions.results.results import results_beside
from postroom.extensions.results.states import NOT_ENDED

from . import signals
from .failure import Failure
from .machine import Cancel
from .messages import Cancellation, message_for
from .record import stored_in
from .step_key import ID_PREFIX, step_key_of
from .store import FlowStore

log = logging.getLogger("postroom")

TRANSACTION_TIMEOUT: Final = 2.0
"""Seconds for which a cancellation in a transaction waits for the broker, if it has to ask."""


def cancel_event(request: CancelRequest, proceed: Callable[[], bool | None]) -> bool | None:
    """Cancels an event, and also its flow if it has one, for ``Extension.cancel``. In a transaction the flow is
    cancelled by a signal that is published at the commit. ``proceed`` cancels the event in the broker."""
    queue, event_id, database = request.queue, request.event_id, current().database
    if request.connection is None and (database is None or not database.in_transaction()):
        if not _may_have_flow(queue, event_id):
            return _cancel_in_broker(broker(), queue, event_id, proceed)
        return cancel(broker(), queue, event_id, request.running, proceed)
    # The cancellation takes effect at the commit, so a worker carries it out.
    answer = proceed()
    if _may_have_flow(queue, event_id, TRANSACTION_TIMEOUT):
        signal = message_for(Cancellation(event_id, request.running, repeat=True))
        send_messages(queue + SIGNALS_SUFFIX, [signal], connection=request.connection)
    return answer


def cancel(
    its: Broker, queue: str, event_id: str, running: bool, proceed: Callable[[], bool | None], erasing: bool = False
) -> bool | None:
    """Cancels a flow that has begun, and returns False for one that has ended. Otherwise it returns the answer of
    ``proceed``, which cancels the event in the broker ``its``. With ``running``, an executing flow is interrupted.
    With ``erasing``, no tombstone is left, because the id itself may be what has to be erased."""
    results = results_beside(its, queue)
    if results is None:
        return proceed()
    row = results.one(event_id)
    if row is not None and row.state in NOT_ENDED:
        return signals.cancel_now(FlowStore(queue, its), event_id, running, stored_in(row))
    if row is not None and _is_flow(its, queue):
        return False  # the flow has ended, and an event that is left may still have to pass on its result
    answer = _cancel_in_broker(its, queue, event_id, proceed)
    store = FlowStore(queue, its)
    if answer and not erasing and its.deletes_events and _is_flow(its, queue):
        store.leave_tombstone(event_id)
    if answer is not False and (row := results.one(event_id)) is not None and row.state in NOT_ENDED:
        # The flow has begun just now, and the broker may have deleted the event that it needs.
        signal = message_for(Cancellation(event_id, running, repeat=True))
        store.publish(store.signals, lambda: [signal])
        store.apply(event_id, stored_in(row), Cancel(signal.id))  # The flow could end before the signal arrives.
    return answer


def _is_flow(its: Broker, queue: str) -> bool:
    return signals.has_flow(queue) or queue + SIGNALS_SUFFIX in its.queues()


def _cancel_in_broker(its: Broker, queue: str, event_id: str, proceed: Callable[[], bool | None]) -> bool | None:
    """Cancels the event by calling ``proceed``, and returns its answer. If the broker shows that the cancelled event
    was a step of a flow, it also fails that step."""
    found = its.find(queue, event_id) if event_id.startswith(ID_PREFIX) else None
    answer = proceed()
    if answer and found is not None and h.STEP in found.headers:
        key = step_key_of(event_id, found.headers)
        FlowStore(key.queue, its).fail_item(key, Failure("EventCancelled", "its event was cancelled"))
    return answer


def _may_have_flow(queue: str, event_id: str, timeout: float = TIMEOUT_MAX) -> bool:
    """Returns whether the queue's worker is a flow. A process that has not imported the worker asks the broker for an
    unfinished flow with this id, or a queue for signals. Without an answer within ``timeout`` seconds, it logs a
    warning and returns False."""
    if queue in current().registry.assignments:
        return signals.has_flow(queue)

    def ask() -> bool:
        results = None if broker().results is None else results_beside(broker(), queue)
        if results is None:
            return False
        row = results.one(event_id)
        return (row is not None and row.state in NOT_ENDED) or queue + SIGNALS_SUFFIX in broker().queues()

    try:
        return apart(ask, "postroom-cancel", timeout)
    except (BrokerError, SettingsError, TimeoutError) as error:  # a transaction must work without the broker
        why = str(error) or "the broker does not answer"
        log.warning("if %s has a flow that waits, it is not cancelled: import its module here (%s)", queue, why)
        return False
