"""One search over the ready, delayed, running, finished and dead events and the flows of all queues."""

from collections.abc import Callable
from typing import Final

from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import InspectedEvent

from .hits import SearchHit, event_hit
from .query import SearchQuery, SearchResult
from .search_flows import add_flows_without_event, collect_flows
from .search_gaps import abbreviate_queues, outbox_gaps
from .search_history import HistorySearch
from .search_queues import QueueSearch
from .search_run import SearchRun
from .search_slowest import SlowestSearch
from .state_filter import FLOWS, HISTORY, history_states

_DISPLAY_ORDER: Final = (EventState.DEAD, EventState.RUNNING, FLOWS, EventState.READY, EventState.DELAYED, HISTORY)


def search_events(
    broker: Broker, query: SearchQuery, limit: int, seconds: float, keep: Callable[[SearchHit], bool] | None = None
) -> SearchResult:
    """Searches for about ``seconds``, or until the small queues are read, and returns up to ``limit`` hits of each
    state. ``keep`` is called with every hit, and says whether it counts. Raises BrokerError if the broker is
    unavailable."""
    run = SearchRun(broker, query, limit, seconds, keep)
    if not run.queues and not broker.lists_queues:
        run.add_gap("RabbitMQ does not list its queues: name one, or the application with --app MODULE.")
    if query.slowest:
        SlowestSearch(run).search()
        return run.result
    if _may_find_flows(run):
        collect_flows(run)
    if run.filter.places - {FLOWS, HISTORY}:
        QueueSearch(run).search()
    add_flows_without_event(run)
    if HISTORY in run.filter.places:  # This comes last, because an event may finish during the search.
        HistorySearch(run).search()
    if query.text or query.reads_contents:
        _add_gaps_of_text_search(run)
    run.result.hits.sort(key=_sort_key)
    return run.result


def peek_events(broker: Broker, query: SearchQuery, limit: int, seconds: float) -> SearchResult:
    """Returns the first hits of a query for the ready or the delayed events of one queue. Without a filter, it reads
    no others, because RabbitMQ counts a delivery for each event that is read. Raises BrokerError."""
    if query.is_filtered:
        return search_events(broker, query, limit, seconds)
    (queue,) = query.queues
    if query.states == (EventState.DELAYED,):
        delayed = broker.peek_delayed(queue, limit)
        events = [InspectedEvent(EventState.DELAYED, message, due) for due, message in delayed]
    else:
        events = [InspectedEvent(EventState.READY, message) for message in broker.peek(queue, limit)]
    return SearchResult(hits=[event_hit(queue, event) for event in events])


def _may_find_flows(run: SearchRun) -> bool:
    query = run.query
    if FLOWS not in run.filter.places or query.parent:
        return False
    if history_states(query.states) != query.states:
        return True
    # Only ended flows are wanted. Their rows have no release or outcome, and are found only by a text or an id.
    if query.release or query.outcome:
        return False
    return bool(query.text or query.event)


def _add_gaps_of_text_search(run: SearchRun) -> None:
    is_searched = run.query.readable
    if run.value.is_address and not run.query.reads_contents:
        is_searched = run.query.finds_by_field
    hidden_queues = [queue for queue in run.queues if not is_searched(queue)]
    if hidden_queues:
        names = abbreviate_queues(hidden_queues)
        searched = "nothing was" if run.query.reads_contents else "only ids and names were"
        run.result.permission_gap = f"You may not see the payloads of {names}, so {searched} searched there."
        run.add_routine_gap(run.result.permission_gap)
    if run.query.any_prefix or run.result.counts.total():
        return
    if EventState.READY in run.filter.places:
        run.result.gaps += outbox_gaps(run.query.queue)


def _sort_key(hit: SearchHit) -> tuple[int, float]:
    """Sorts by state, then by time: dead and finished events newest first, and the others oldest first."""
    position = _DISPLAY_ORDER.index(hit.state)
    timestamp = hit.at or 0.0
    if hit.state in (EventState.DEAD, HISTORY):
        return position, -timestamp
    return position, timestamp
