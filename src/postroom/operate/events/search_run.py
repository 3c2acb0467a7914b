"""What the parts of one search share: its query, its deadline and its result."""

import time
from collections.abc import Callable
from typing import Final

from postroom.base.state_words import phase_for_state
from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import signals_queue, steps_queue
from postroom.base.wire.mail import MAIL_QUEUES, read_envelope
from postroom.base.wire.message import Message
from postroom.base.wire.searched_fields import in_message
from postroom.base.wire.states import EventState, Phase
from postroom.brokers.base import Broker
from postroom.core.queues.roles import has_flows
from postroom.extensions.results.searched_rows import SearchedRow
from postroom.extensions.results.states import FlowState
from postroom.operate.queue_names import known_queues_with

from . import flows
from .abbreviations import EventKey, abbreviates
from .hits import SearchHit
from .job_filter import JobFilter
from .query import SearchQuery, SearchResult
from .state_filter import FLOWS, HISTORY, StateFilter
from .words import hit_phase

MIN_PREFIX_LENGTH: Final = 6
"""A shorter text is not taken for the beginning of an id."""
MIN_READ: Final = 500
"""How many events a scan reads even if that takes more than its share of the time."""


class SearchRun:
    """One call of ``search_events``. It decides whether an event matches, and collects the hits and the gaps.

    Attributes:
        queues: The queues to search.
        flow_queues: Those of them whose handler is a flow.
        signals_queue: The queue of signals of the flow that the query names, or an empty string. Its unfinished
            events are a part of the flow. Its history is not, because signals run no code of the application.
        is_listing: Whether every event matches, so that a scan can stop when it has read enough.
        matching_flows: The flows that match, and for which no event has been found yet.
        dropped_flows: Those of them that have raised ``Drop``.
        unfinished_keys: The hits that do not come from the history.
    """

    def __init__(
        self, broker: Broker, query: SearchQuery, limit: int, seconds: float, keep: Callable[[SearchHit], bool] | None
    ) -> None:
        self.deadline = time.monotonic() + seconds
        self.broker = broker
        self.query = query
        self.limit = limit
        self.filter = StateFilter(query.states, query.outcome)
        self.job_filter = JobFilter(query)
        self.result = SearchResult()
        all_queues = known_queues_with(broker, query.queue)
        self.queues = _select_queues(query, all_queues)
        self.flow_queues = [queue for queue in self.queues if has_flows(queue, all_queues)]
        self.signals_queue = ""
        if _names_flow(query, all_queues) and signals_queue(query.queue) in all_queues:
            self.signals_queue = signals_queue(query.queue)
        self.value = Value.for_search(query.text)
        self.is_listing = not (query.is_filtered or keep or self.filter.phases)
        self.matching_flows: dict[EventKey, SearchedRow] = {}
        self.dropped_flows: set[EventKey] = set()
        self.unfinished_keys: set[EventKey] = set()
        self._keep = keep
        self._id_prefixes = {text for text in (query.text.strip(), self.value.text) if len(text) >= MIN_PREFIX_LENGTH}

    def deadline_for_share(self, shares: int) -> float:
        """Divides the remaining time into equal shares, and returns when the first one ends."""
        now = time.monotonic()
        return now + (self.deadline - now) / shares

    def has_reached(self, deadline: float) -> bool:
        return time.monotonic() >= deadline

    def matches(self, queue: str, message: Message, *, is_readable: bool) -> bool:
        """Returns whether an event matches the query. Its payload counts only if it ``is_readable``."""
        query = self.query
        if query.event and message.id != query.event:
            return False
        if not self.job_filter.accepts(message, is_readable=is_readable):
            return False
        if query.parent:
            _, parent_id = h.parent_of(message.headers)
            if parent_id != query.parent:
                return False
        if not query.text or (queue, message.id) in self.matching_flows:
            return True
        if self.text_matches_id_or_name(message.id, h.name_of(message.headers)):
            return True
        if queue in MAIL_QUEUES and self.value.is_address and query.finds_by_field(queue):
            envelope = read_envelope(message.body)
            address = self.value.plain.lower()
            if address in envelope.addressees:  # The copy for a refused recipient also names all the others.
                return address in envelope.recipients
        return is_readable and in_message(self.value, message)

    def text_matches_id_or_name(self, event_id: str, name: str = "") -> bool:
        if self.query.any_prefix:
            return abbreviates(self.query.text.strip(), event_id)
        if any(abbreviates(prefix, event_id) for prefix in self._id_prefixes):
            return True
        if self.value.in_text(event_id):
            return True
        return bool(name) and self.value.in_text(name)

    def add_hit(self, hit: SearchHit) -> None:
        """Counts a hit if the filter accepts it, and lists it unless its state has reached the limit."""
        key = hit.queue, hit.id
        flow = self.matching_flows.get(key)
        if hit.state != FLOWS and flow is not None and flow.is_unfinished_flow:
            if self._is_represented_by_flow(hit, FlowState(flow.row.state)):
                return
            del self.matching_flows[key]
        if not self.filter.accepts(hit.state, hit_phase(hit)):
            return
        if not self._is_in_time_range(hit):
            return
        if self._keep is not None and not self._keep(hit):
            return
        self.result.counts[hit.state] += 1
        if self.result.counts[hit.state] <= self.limit:
            self.result.hits.append(hit)
            if hit.state != HISTORY:
                self.unfinished_keys.add(key)

    def _is_in_time_range(self, hit: SearchHit) -> bool:
        """Compares the hit's own time, except for a delayed event. Its due time is in the future, so that every
        ``since`` would select it. It counts from its first failure instead, or else from when it was published.
        The history applies the range itself, to the attempt that has matched."""
        if hit.state == HISTORY:
            return True
        timestamp = hit.at
        if hit.state == EventState.DELAYED:
            timestamp = h.moment(hit.headers, h.FIRST_FAILED) or hit.published
        if self.query.time_range.includes(timestamp):
            return True
        if timestamp is None:
            self.add_gap(
                f"Some {hit.state} jobs of {hit.queue} were left out, because their time is not known. Search "
                "without a time range to see them."
            )
        return False

    def _is_represented_by_flow(self, hit: SearchHit, flow_state: FlowState) -> bool:
        """Returns whether a hit, such as a wake-up, is left out because its flow sleeps or waits."""
        if flow_state not in (FlowState.WAITING, FlowState.SLEEPING):
            return False
        if self.filter.accepts(FLOWS, phase_for_state(flows.STATES[flow_state])):
            return True
        # The flow is not listed. The timer of an earlier sleep must not make it count as sleeping.
        return hit.state not in self.query.states and hit_phase(hit) is Phase.SLEEPING

    def add_gap(self, sentence: str) -> None:
        if sentence not in self.result.gaps:
            self.result.gaps.append(sentence)

    def add_routine_gap(self, sentence: str) -> None:
        self.add_gap(sentence)
        self.result.routine_gaps.add(sentence)

    def add_timeout_gap(self, sentence: str, state: str) -> None:
        """Records that the time ran out before all events in a state were read."""
        self.add_gap(sentence)
        self.result.more.add(state)
        self.result.timed_out = True


def _select_queues(query: SearchQuery, all_queues: list[str]) -> list[str]:
    if query.queues:
        return list(query.queues)
    if not query.queue:
        return all_queues
    queues = [query.queue]
    if _names_flow(query, all_queues) and steps_queue(query.queue) in all_queues:
        queues.append(steps_queue(query.queue))  # A flow's parallel steps are a part of it.
    return queues


def _names_flow(query: SearchQuery, all_queues: list[str]) -> bool:
    """Returns whether the query is for a flow as a whole, and not for exactly some queues or for one event."""
    if not query.queue or query.queues or query.event:
        return False
    return has_flows(query.queue, all_queues)
