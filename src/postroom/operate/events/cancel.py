"""Cancels and purges events for commands and the dashboard. All functions raise BrokerError."""

from collections.abc import Callable
from contextlib import suppress

from postroom.base.formatting import pluralize
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome
from postroom.brokers.base import Broker
from postroom.brokers.interface.administration import IncompletePurge as IncompletePurge
from postroom.brokers.questions import ANSWER_TIMEOUT, CancelUnconfirmed
from postroom.core.publish.cancel import cancel
from postroom.core.queues.deleted_events import MAX_REPORTED, DeletedEvents
from postroom.core.runtime.extension import CancelRequest
from postroom.errors import BrokerError
from postroom.extensions.flows.record import SUSPENDED, stored_in
from postroom.extensions.flows.store import FlowStore
from postroom.extensions.results.flow_rows import find_flow_rows
from postroom.extensions.results.states import FlowState

from .dead import drop_dead_letters


def cancel_waiting_event(broker: Broker, queue: str, event_id: str) -> CancelOutcome:
    """Cancels an event that is not running, or a flow that has begun, even one that waits without an event. Raises
    CancelUnconfirmed if it may still run, because its consumer does not answer."""
    outcome = cancel(CancelRequest(queue, event_id, broker=broker))
    if outcome is CancelOutcome.UNCONFIRMED:
        raise CancelUnconfirmed(queue, event_id)
    return outcome


def cancel_waiting_events(broker: Broker, queue: str, is_selected: Callable[[Message], bool]) -> int:
    """Cancels waiting events in one pass, as ``Broker.cancel_many`` does. The queue must have no flow."""
    with DeletedEvents(broker, queue) as deletions:
        return broker.cancel_many(
            queue, lambda event: h.RUNNER not in event.headers and is_selected(event), deletions.add
        )


def purge_queue(broker: Broker, queue: str) -> int:
    """Deletes the ready and delayed events, and the flows that wait without one. Returns how many. Raises
    IncompletePurge if some may be left."""
    flow_rows = find_flow_rows(broker, queue)
    with DeletedEvents(broker, queue, "its queue was purged") as deletions:
        count = broker.purge(queue, deletions.add)
        if flow_rows is not None:
            for state in SUSPENDED:
                for flow_id, row in flow_rows.flows(state, MAX_REPORTED):
                    deletions.add([stored_in(row).record.event or Message(flow_id, b"", {}, row.at)])
            count += flow_rows.forget_flows(*SUSPENDED)
    if held_count := _count_held_in_lines(broker, queue):
        reason = f"workers hold {pluralize(held_count, 'waiting job')} of ordered keys: stop them, and purge again"
        raise IncompletePurge(queue, count, reason)
    return count


def _count_held_in_lines(broker: Broker, queue: str) -> int:
    """Returns how many events consumers hold that are listed as ready or retrying, as far as they can be asked."""
    if not broker.keeps_lines:
        with suppress(BrokerError):
            if consumer_count := broker.figures(queue).consumers:
                return sum(report.lines.total for report in broker.reports({queue: consumer_count}, ANSWER_TIMEOUT))
    return 0


def purge_dead_letters(broker: Broker, queue: str) -> int:
    """Deletes the queue's dead letters and the stored state of its dead flows. Returns the number of letters."""
    count = 0
    if broker.figures(queue).dead <= MAX_REPORTED:  # More letters are deleted unread, and so without a record.
        count = drop_dead_letters(broker, [queue], lambda _: True)
    count += broker.purge_dead(queue)
    flow_rows = find_flow_rows(broker, queue)
    if flow_rows is not None:
        for flow_id, row in flow_rows.flows(FlowState.DEAD, MAX_REPORTED):
            if stored_in(row).is_cancelled:
                FlowStore(queue, broker).give_way(flow_id)
        flow_rows.forget_flows(FlowState.DEAD)
    return count
