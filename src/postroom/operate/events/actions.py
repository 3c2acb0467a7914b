"""Retries, cancels or drops exactly the events that a search has found.

``select_events`` notes the fingerprint of each event, and ``apply_action`` changes only events that have one of them.
So it leaves alone an event that has arrived since the preview, or that has had another attempt."""

from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import Struct, structs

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
from .contents import event_fingerprint
from .hits import SearchHit, flow_fingerprint
from .query import SearchQuery, SearchResult
from .search import search_events
from .state_filter import FLOWS, places_for_state


class BulkAction(Struct, frozen=True):
    """``states``: those that it applies to. ``done``: its past participle. ``effect``: a sentence for the preview."""

    states: tuple[str, ...]
    done: str
    effect: str


SEARCH_ACTIONS: Final = {
    "retry": BulkAction(
        (EventState.DEAD, EventState.DELAYED),
        "retried",
        "Dead letters are requeued, and jobs that wait after a failure run now.",
    ),
    "cancel": BulkAction(
        (EventState.READY, EventState.DELAYED, "flow"),
        "cancelled",
        "Jobs that have not started are deleted for good, and flows that have begun compensate their steps.",
    ),
    "drop": BulkAction((EventState.DEAD,), "dropped", "Dead letters are deleted for good."),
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
    whole id, so that retrying a customer's events does not send next week's reminder today."""
    planned = action == "retry" and hit.state == EventState.DELAYED and not hit.failed
    return (
        bool(hit.mark)
        and hit.state in SEARCH_ACTIONS[action].states
        and (not planned or hit.id in (query.event, query.text))
    )


def select_events(
    broker: Broker,
    action: str,
    query: SearchQuery,
    limit: int,
    seconds: float,
    most: int,
    only: Callable[[SearchHit], bool] = lambda hit: True,
) -> Selection:
    """Searches as ``search_events`` does, and returns the fingerprints of up to ``most`` events to which the action
    applies, with up to ``limit`` hits of each state as a preview. ``only`` says which hits to consider."""
    marks: defaultdict[str, set[bytes]] = defaultdict(set)
    total, too_many = 0, False

    def keep(hit: SearchHit) -> bool:
        nonlocal total, too_many
        if not action_applies(action, hit, query) or not only(hit):
            return False
        too_many = total >= most
        if not too_many:
            total += 1
            marks[hit.queue].add(hit.mark)
        return not too_many

    # Flows stay in the query, because an event is also found by the checkpoints of its flow.
    places = {FLOWS, *SEARCH_ACTIONS[action].states}
    states = tuple(state for state in query.states if places.intersection(places_for_state(state)))
    result = search_events(broker, structs.replace(query, states=states), limit, seconds, keep)
    if too_many:
        result.gaps.append(f"More jobs match. An action takes {most:,} at a time, so repeat it for the others.")
    return Selection(dict(marks), result)


def apply_action(broker: Broker, action: str, queue: str, marks: Collection[bytes]) -> int:
    """Applies the action to the events of a queue that have these fingerprints, and returns how many it has changed.
    Raises BrokerError."""
    change = {"retry": _retry, "cancel": _cancel, "drop": _drop}[action]
    return change(broker, queue, marks)


def _retry(broker: Broker, queue: str, marks: Collection[bytes]) -> int:
    chosen = partial(_is_marked, queue, marks)
    number = dead.requeue_dead_letters(broker, [queue], chosen)
    return number + (broker.make_due(queue, chosen) if number < len(marks) else 0)


def _cancel(broker: Broker, queue: str, marks: Collection[bytes]) -> int:
    """Cancels the waiting events and flows that have these fingerprints, and returns how many. Flows are cancelled
    one by one, because they need more than the deletion of an event."""
    with_flows = has_flows(queue, known_queues_with(broker, queue))
    number = 0 if with_flows else cancel_waiting_events(broker, queue, partial(_is_marked, queue, marks))
    if number < len(marks):
        for event_id in _waiting(broker, queue, marks, with_flows):
            with suppress(CancelUnconfirmed):
                number += cancel_waiting_event(broker, queue, event_id) is not CancelOutcome.TOO_LATE
    return number


def _drop(broker: Broker, queue: str, marks: Collection[bytes]) -> int:
    return dead.drop_dead_letters(broker, [queue], partial(_is_marked, queue, marks))


def _is_marked(queue: str, marks: Collection[bytes], message: Message) -> bool:
    return event_fingerprint(queue, message) in marks


def _waiting(broker: Broker, queue: str, marks: Collection[bytes], with_flows: bool) -> list[str]:
    """Returns the ids of the flows and the waiting events that have these fingerprints."""
    ids: dict[str, None] = {}

    def visit(event: InspectedEvent) -> bool:
        if _is_marked(queue, marks, event.message):
            ids[event.message.id] = None
        return len(ids) >= len(marks)

    browse = partial(broker.browse, queue, visit=visit)
    if with_flows and (stored := find_results(broker, queue)):
        ids |= dict.fromkeys(each.event for each in scan_rows(stored.table, queue) if flow_fingerprint(each) in marks)
    for state in (EventState.DELAYED, EventState.READY):
        if len(ids) < len(marks):
            browse(state)
    return list(ids)
