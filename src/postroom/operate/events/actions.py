"""Retries, cancels or drops exactly the events that a search has found.

``select_events`` notes the fingerprint of each event, and ``apply_action`` changes only events that have one of them.
So it leaves alone an event that has arrived since the preview, or that has had another attempt."""

from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import Struct, structs

from postroom.base.wire.flow_queues import signals_queue
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome, EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.brokers.questions import CancelUnconfirmed
from postroom.core.queues.roles import has_flows
from postroom.extensions.results.results import find_results
from postroom.extensions.results.searched_rows import scan_rows
from postroom.operate.queue_names import known_queues_with

from . import dead
from .cancel import cancel_waiting_event, cancel_waiting_events
from .changed_jobs import ChangedJobs
from .contents import event_fingerprint
from .hits import SearchHit, flow_fingerprint
from .query import SearchQuery, SearchResult
from .search import search_events
from .state_filter import FLOWS, places_for_state


class BulkAction(Struct, frozen=True):
    """An action on the results of a search.

    Attributes:
        states: The states of the hits to which it applies.
        done: Its past participle, for messages.
        effect: A sentence for the preview.
    """

    states: tuple[str, ...]
    done: str
    effect: str


SEARCH_ACTIONS: Final = {
    "retry": BulkAction(
        states=(EventState.DEAD, EventState.DELAYED),
        done="retried",
        effect="Dead letters are requeued, and jobs that wait after a failure become due now.",
    ),
    "cancel": BulkAction(
        states=(EventState.READY, EventState.DELAYED, FLOWS),
        done="cancelled",
        effect=(
            "Jobs that have not started are deleted permanently, and flows that have begun compensate their steps."
        ),
    ),
    "drop": BulkAction(states=(EventState.DEAD,), done="dropped", effect="Dead letters are deleted permanently."),
}


class Selection(Struct):
    """What an action would change. ``marks`` has the fingerprints by queue, and ``result`` the first hits."""

    marks: dict[str, set[bytes]]
    result: SearchResult

    @property
    def total(self) -> int:
        return sum(map(len, self.marks.values()))


def action_applies(action: str, hit: SearchHit, query: SearchQuery) -> bool:
    """Returns whether the action applies to a hit. An event that was published with a delay is only retried by its
    whole id, so that retrying a customer's events does not send next week's reminder today. A search for a flow's
    jobs cancels none of its signals, because other flows may wait for them."""
    if not hit.mark or hit.state not in SEARCH_ACTIONS[action].states:
        return False
    if action == "cancel" and hit.queue == signals_queue(query.queue):
        return False
    if action == "retry" and hit.state == EventState.DELAYED and not hit.failed:
        return hit.id in (query.event, query.text)
    return True


def select_events(
    broker: Broker,
    action: str,
    query: SearchQuery,
    limit: int,
    seconds: float,
    max_selected: int,
    only: Callable[[SearchHit], bool] = lambda hit: True,
) -> Selection:
    """Searches as ``search_events`` does, and returns the fingerprints of up to ``max_selected`` events to which the
    action applies, with up to ``limit`` hits of each state as a preview. ``only`` says which hits to consider."""
    fingerprints: defaultdict[str, set[bytes]] = defaultdict(set)
    total = 0
    has_more = False

    def keep(hit: SearchHit) -> bool:
        nonlocal total, has_more
        if not action_applies(action, hit, query) or not only(hit):
            return False
        if total >= max_selected:
            has_more = True
            return False
        total += 1
        fingerprints[hit.queue].add(hit.mark)
        return True

    # Flows stay in the query, because an event is also found by the checkpoints of its flow.
    places = {FLOWS, *SEARCH_ACTIONS[action].states}
    states = tuple(state for state in query.states if places.intersection(places_for_state(state)))
    result = search_events(broker, structs.replace(query, states=states), limit, seconds, keep)
    if has_more:
        result.gaps.append(
            f"More jobs match. An action takes {max_selected:,} at a time, so repeat it for the others."
        )
    return Selection(dict(fingerprints), result)


def apply_action(broker: Broker, action: str, queue: str, fingerprints: Collection[bytes]) -> ChangedJobs:
    """Applies the action to the events of a queue that have these fingerprints. Raises BrokerError."""
    change = {"retry": _retry, "cancel": _cancel, "drop": _drop}[action]
    changed = ChangedJobs()
    changed.count = change(broker, queue, fingerprints, changed)
    return changed


def _retry(broker: Broker, queue: str, fingerprints: Collection[bytes], changed: ChangedJobs) -> int:
    is_selected = partial(_select, queue, fingerprints, changed)
    count = dead.requeue_dead_letters(broker, [queue], is_selected)
    if count < len(fingerprints):
        count += broker.make_due(queue, is_selected)
    return count


def _cancel(broker: Broker, queue: str, fingerprints: Collection[bytes], changed: ChangedJobs) -> int:
    """Cancels the waiting events and flows that have these fingerprints, and returns how many. Flows are cancelled
    one by one, because they need more than the deletion of an event."""
    with_flows = has_flows(queue, known_queues_with(broker, queue))
    count = 0
    if not with_flows:
        count = cancel_waiting_events(broker, queue, partial(_select, queue, fingerprints, changed))
    if count < len(fingerprints):
        for event_id in _find_waiting_ids(broker, queue, fingerprints, with_flows=with_flows):
            with suppress(CancelUnconfirmed):
                if cancel_waiting_event(broker, queue, event_id) is not CancelOutcome.TOO_LATE:
                    changed.note(event_id)
                    count += 1
    return count


def _drop(broker: Broker, queue: str, fingerprints: Collection[bytes], changed: ChangedJobs) -> int:
    return dead.drop_dead_letters(broker, [queue], partial(_select, queue, fingerprints, changed))


def _select(queue: str, fingerprints: Collection[bytes], changed: ChangedJobs, message: Message) -> bool:
    """Returns whether an event has one of the fingerprints, and then notes it."""
    is_selected = event_fingerprint(queue, message) in fingerprints
    if is_selected:
        changed.note(message.id)
    return is_selected


def _find_waiting_ids(broker: Broker, queue: str, fingerprints: Collection[bytes], *, with_flows: bool) -> list[str]:
    ids: dict[str, None] = {}  # an ordered set

    def visit(event: InspectedEvent) -> bool:
        if event_fingerprint(queue, event.message) in fingerprints:
            ids[event.message.id] = None
        return len(ids) >= len(fingerprints)

    results = find_results(broker, queue) if with_flows else None
    if results is not None:
        for row in scan_rows(results.table, queue):
            if flow_fingerprint(row) in fingerprints:
                ids[row.event] = None
    for state in (EventState.DELAYED, EventState.READY):
        if len(ids) < len(fingerprints):
            broker.browse(queue, state, visit)
    return list(ids)
