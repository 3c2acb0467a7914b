"""One search over the ready, delayed, running, finished and dead events and the flows of all queues.

A consumer names at most 100 running events of a queue, and only the first of a batch. The others cannot be told from
prefetched ones. On RabbitMQ, running events are found only by id and name, and prefetched ones not at all.
"""

import time
from collections import Counter
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import partial
from itertools import product
from typing import Any, Final

from postroom.base.formatting import format_time, pluralize
from postroom.base.policy.report import MAX_RUNNING
from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import steps_queue
from postroom.base.wire.message import Message, time_in_id
from postroom.base.wire.searched_fields import in_message
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import MAX_PEEKED, Figures, InspectedEvent, MissingQueue
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.queues import registry
from postroom.core.queues.roles import has_flows, role_of
from postroom.errors import PostroomError
from postroom.extensions.flows.searching import in_kept, starting_event
from postroom.extensions.results.results import find_results
from postroom.extensions.results.searched_rows import SearchedRow, scan_rows
from postroom.extensions.results.states import FlowState
from postroom.operate.queue_names import known_queues_with

from . import flows
from .abbreviations import abbreviates
from .contents import in_attempt
from .hits import SearchHit, event_hit, finished_hit, flow_fingerprint
from .outbox import read_outboxes
from .query import SearchQuery, SearchResult
from .state_filter import StateFilter
from .words import hit_phase

MIN_PREFIX_LENGTH: Final = 6
"""A shorter text is not taken for the beginning of an id."""
MIN_READ: Final = 500
"""How many events of a place are read even if that takes more than its share of the time."""
MAX_DELAYED: Final = 20_000
"""RabbitMQ's delayed events are searched only if all queues together have no more than this."""
RECENT: Final = 2000
"""How many of the latest attempts are read to find what the history has no index for."""
MAX_GAPS: Final = 4
REPORT_TIMEOUT: Final = 0.4
"""Seconds in which consumers must say which events they run."""


def search_events(
    broker: Broker, query: SearchQuery, limit: int, seconds: float, keep: Callable[[SearchHit], bool] | None = None
) -> SearchResult:
    """Searches for about ``seconds`` at most, and returns up to ``limit`` hits of each state. ``keep`` is called with
    every hit, and says whether it counts. Raises BrokerError if the broker is unavailable."""
    until, names = time.monotonic() + seconds, known_queues_with(broker, query.queue)
    queues = [query.queue] if query.queue else names
    if has_flows(query.queue, names) and steps_queue(query.queue) in names and not query.event:
        queues.append(steps_queue(query.queue))  # a flow's parallel steps are a part of it
    run = _EventSearch(broker, query, queues, limit, until, keep)
    if not queues and not broker.lists_queues:
        run.result.gaps.append("RabbitMQ does not list its queues: name one, or the application with --app MODULE.")
    of_flows = [queue for queue in queues if has_flows(queue, names)]
    if "flow" in run.filter.places and not query.parent:
        run.flows(of_flows)
    if not {EventState.READY, EventState.DELAYED, EventState.RUNNING, EventState.DEAD}.isdisjoint(run.filter.places):
        run.queues()
    run.add_flows_without_event()
    if "finished" in run.filter.places:  # last, because an event may finish during the search
        run.finished(of_flows)
    if query.text and (hidden := [queue for queue in queues if not query.readable(queue)]):
        which = _listed(hidden)
        run.result.gaps.append(f"You may not see the payloads of {which}, so only ids and names were searched there.")
    if query.text and EventState.READY in run.filter.places and not (query.any_prefix or run.result.counts.total()):
        run.result.gaps += outbox_gaps(query.queue)
    run.result.hits.sort(key=_place)
    return run.result


def outbox_gaps(queue: str = "") -> list[str]:
    """Returns a sentence for each outbox that cannot be read or that holds events of ``queue``, by default of any
    queue."""
    gaps = []
    for outbox in read_outboxes():
        waiting = sum(each.depth for name, each in outbox.waiting.items() if queue in ("", name))
        if waiting:
            gaps.append(f"The outbox of {outbox.name} is not searched, and holds {pluralize(waiting, 'job')}.")
        elif outbox.error and not outbox.make:
            gaps.append(f"Jobs may wait in the outbox of {outbox.name}, which cannot be read.")
    return gaps


def _place(hit: SearchHit) -> tuple[int, float]:
    """Returns a hit's sort key: its state, then its time. Dead and finished events sort newest first, and the others
    oldest first."""
    order = (EventState.DEAD, EventState.RUNNING, "flow", EventState.READY, EventState.DELAYED, "finished").index(
        hit.state
    )
    return order, (hit.at or 0.0) * (-1 if hit.state in (EventState.DEAD, "finished") else 1)


class _EventSearch:
    def __init__(
        self,
        broker: Broker,
        query: SearchQuery,
        queues: list[str],
        limit: int,
        until: float,
        keep: Callable[[SearchHit], bool] | None,
    ) -> None:
        self.result = SearchResult()
        self.filter = StateFilter(query.states, query.outcome)
        self._broker = broker
        self._query = query
        self._queues = queues
        self._limit = limit
        self._until = until
        self._keep = keep
        self._value = Value(query.text, words=True)
        self._prefixes = {text for text in (query.text.strip(), self._value.text) if len(text) >= MIN_PREFIX_LENGTH}
        self._is_list = not (query.text or query.name or query.event or query.parent or keep or self.filter.phases)
        self._flows: dict[tuple[str, str], SearchedRow] = {}  # those that match, and that have no hit yet
        self._live: set[tuple[str, str]] = set()  # the listed events and flows that have not ended

    def flows(self, queues: list[str]) -> None:
        """Collects in ``_flows`` the flows whose id, payload or checkpoints match, without adding hits yet. Takes up
        to a third of the remaining time, and notes a gap for a queue that cannot be read."""
        until = time.monotonic() + (self._until - time.monotonic()) / 3
        for queue in queues:
            try:
                self._flows_of(queue, until)
            except PostroomError as error:
                self.result.gaps.append(f"The flows of {queue} were not searched: {error}")

    def _flows_of(self, queue: str, until: float) -> None:
        stored, query = find_results(self._broker, queue), self._query
        if stored is None:
            raise PostroomError("they are in the application's database, so name it with --app MODULE.")
        # An id is found at once, however many flows there are.
        if (wanted := query.event or query.text) and (row := stored.one(wanted)):
            self._flows[queue, wanted] = SearchedRow(queue, wanted, row)
        own, readable = None, query.readable(queue)
        for number, kept in enumerate(() if query.event else scan_rows(stored.table, queue)):
            own = own if kept.row.step else kept
            if own is None or own.event != kept.event:
                continue
            if (self._is_named(kept.event, "") if query.text else own.is_unfinished_flow) or (
                query.text and readable and in_kept(self._value, kept)
            ):
                self._flows[queue, own.event] = own
            if number >= MIN_READ and time.monotonic() > until:
                self._cut(f"Only some of the flows of {queue} were searched.", "flow")
                return

    def add_flows_without_event(self) -> None:
        for kept in self._flows.values():
            event = starting_event(kept) or Message(kept.event, b"", {}, 0.0)
            if self._has_name(name := h.name_of(event.headers)):
                state = flows.STATES.get(FlowState(kept.row.state), "")
                hit = SearchHit(
                    kept.queue, kept.event, "flow", kept.row.at, name, body=event.body or None, detail=state
                )
                hit.mark = flow_fingerprint(kept)
                self._add(hit)

    def queues(self) -> None:
        """Adds the hits among the ready, delayed, running and dead events, and a gap for whatever is not read. The
        smallest sets of events are read first, so that a large one takes only the time that is left."""
        wanted, places, consumers = self.filter.places, [], {}
        delayed = 0 if self._broker.counts_exactly or EventState.DELAYED not in wanted else self._broker.delayed()
        if not self._broker.shows_events and len(wanted) > 2 and (self._query.parent or self._is_list):
            # Nobody has asked for these, and to read them would hold up the consumers.
            wanted, delayed = (EventState.RUNNING, EventState.DEAD), 0
            self.result.gaps.append("RabbitMQ's ready and delayed jobs are only read if you search for them.")
        if delayed > MAX_DELAYED:
            self.result.gaps.append(f"The {pluralize(delayed, 'delayed job')} in RabbitMQ are too many to search.")
            delayed = 0
        for queue, its in self._broker.all_figures(self._queues).items():
            if not isinstance(its, Figures):
                if not isinstance(its, MissingQueue):
                    self.result.gaps.append(f"The queue {queue} was not searched: {its}")
                continue
            consumers[queue] = its.consumers
            places += [(size, queue, state) for state, size in self._sizes(its, delayed).items() if size]
        held: dict[tuple[str, str], SearchHit] = {}
        for number, (size, queue, state) in enumerate(sorted(places)):
            try:
                self._browse(queue, state, size, len(places) - number, held)
            except PostroomError as error:
                self.result.gaps.append(f"The {state} jobs of {queue} were not searched: {error}")
        self._in_hand(held, consumers)

    def _sizes(self, figures: Figures, all_delayed: int) -> dict[EventState, int]:
        """Returns how many events a queue has in each state that must be browsed. Events in hand count as ready.
        ``all_delayed`` stands in for the delayed events on RabbitMQ, which counts only those of all queues."""
        wanted, sizes = self.filter.places, {}
        in_hand = (figures.in_hand or 0) if self._broker.shows_events else 0
        if EventState.READY in wanted:
            sizes[EventState.READY] = figures.ready + in_hand
        elif EventState.RUNNING in wanted:
            sizes[EventState.READY] = in_hand
        if EventState.DELAYED in wanted:
            sizes[EventState.DELAYED] = all_delayed if figures.delayed is None else figures.delayed
        if EventState.DEAD in wanted:
            sizes[EventState.DEAD] = figures.dead
        return sizes

    def _browse(
        self, queue: str, state: EventState, size: int, places: int, held: dict[tuple[str, str], SearchHit]
    ) -> None:
        """Adds the hits among a queue's roughly ``size`` events in one state, and notes if it stops early. Matching
        events in hand go into ``held`` instead. ``places`` is how many such scans, including this one, share the
        remaining time."""
        now, read, wanted = time.monotonic(), 0, state in self.filter.places
        until, ended = now + (self._until - now) / places, ""
        matches = partial(self._matches, queue, self._query.readable(queue))

        def visit(event: InspectedEvent) -> bool:
            nonlocal read, ended
            read += wanted or event.state is EventState.IN_HAND
            if event.state is EventState.IN_HAND:
                if matches(event.message):
                    held[queue, event.message.id] = event_hit(queue, event)
            elif wanted and matches(event.message):
                self._add(event_hit(queue, event))
            if not wanted and read >= size:  # all that are in hand
                return True
            if self._is_list and read >= max(self._limit, MIN_READ):
                ended = "full"
            elif (read >= MIN_READ or not wanted) and time.monotonic() > until:
                ended = "late"
            return bool(ended)

        if self._query.event and self._broker.shows_events:
            self._broker.browse_by_id(queue, self._query.event, state, visit)
        elif now < self._until:
            self._broker.browse(queue, state, visit)
        else:
            ended = "late"
        of_all = (
            f"of the {size:,} {state} jobs of {queue}" if self._broker.counts_exactly else f"{state} jobs of {queue}"
        )
        if ended == "full":
            self.result.more.add(state)
        elif ended:
            self._cut(f"Only the first {read:,} {of_all} were searched.", state)
        elif state is EventState.READY and not self._broker.shows_events and read < size:
            self.result.more.add(EventState.READY)
            self.result.gaps.append(
                f"Only {read:,} of the {size:,} ready jobs of {queue} were searched, because RabbitMQ shows only "
                f"the first {MAX_PEEKED:,}, and none that has a key."
            )

    def _in_hand(self, held: dict[tuple[str, str], SearchHit], consumers: dict[str, int]) -> None:
        """Adds the events in ``held`` as hits, after asking the consumers which of them run; the others are
        prefetched, and count as ready. If the broker does not show events in hand, the consumers' running events are
        matched by id and name. ``consumers`` has their number for each queue. If a consumer runs more events than it
        names, the unnamed ones match either state."""
        sees = self._broker.shows_events
        if not (held or (not sees and EventState.RUNNING in self.filter.places)):
            return
        holding = {queue for queue, _ in held}
        asked = {queue: number for queue, number in consumers.items() if (queue in holding if sees else number)}
        try:
            reports = self._broker.reports(asked, REPORT_TIMEOUT)
        except PostroomError as error:
            reports = []
            self.result.gaps.append(f"The workers could not be asked: {error}")
        running = {(report.queue, each.event): (each, report) for report in reports for each in report.running}
        answers = Counter(report.queue for report in reports)
        partly_named = {report.queue for report in reports if report.started > len(report.running)}
        for (queue, event), (each, _) in running.items() if not sees else ():
            if self._matches(queue, False, Message(event, b"", {h.NAME: each.name}, 0.0)):
                held[queue, event] = SearchHit(queue, event, EventState.RUNNING, None, each.name)
        for key, hit in held.items():
            if key in running:
                each, report = running[key]
                hit.at, hit.host, hit.mark = time.time() - each.seconds, report.consumer, b""
            elif hit.queue in partly_named and EventState.READY not in self.filter.places:
                hit.at, hit.detail, hit.mark = None, EventState.IN_HAND, b""
            elif answers[hit.queue] >= max(1, asked.get(hit.queue, 0)):
                hit.state, hit.detail = EventState.READY, EventState.IN_HAND
            if hit.state in self.filter.places:
                self._add(hit)
        if partly_named and (not sees or held.keys() - running.keys()):
            others = "are shown as prefetched, and may be running or waiting" if sees else "were not searched"
            self.result.gaps.append(
                f"A worker names at most {MAX_RUNNING} running jobs of a queue, and only the first of a batch. "
                f"The other jobs that workers of {_listed(sorted(partly_named))} hold {others}."
            )
        if not sees and asked and not self._is_list:
            self.result.gaps.append(
                "RabbitMQ does not show the jobs that workers hold. Running ones were searched by id and name only."
            )

    def finished(self, of_flows: list[str]) -> None:
        """Adds the matching attempts in the history as hits, newest first, and the history's gaps. If several states
        are searched, an event that is already listed is added again only for its latest success. ``of_flows`` are the
        queues whose handler is a flow."""
        query = self._query
        try:
            if query.text:
                recent = self._attempts(limit=RECENT)
                by_id = [each for id in {query.text, self._value.text} for each in self._attempts(id=id)]
                found = [*by_id, *filter(self._in_attempt, recent), *self._by_field()]
                self._note_what_is_indexed(has_older=len(recent) >= RECENT)
            elif query.release or "*" in query.name or self.filter.selects_attempts_by_phase:
                found = self._without_index()
            else:
                found = self._attempts(id=query.event or None)
            queues = self._queues if query.queue else None
            self.result.gaps += history_gaps(
                self._broker, queues, time_in_id(query.event or query.parent or query.text)
            )
        except PostroomError as error:
            self.result.gaps.append(f"The history was not searched: {error}")
            return
        found = [each for _, each in sorted({each.cursor: each for each in found}.items(), reverse=True)]
        found = list(filter(self._is_wanted, found))
        if len(found) > self._limit:
            self.result.more.add("finished")
            self.result.cursor = found[self._limit - 1].cursor
        listed = set(self._live)
        succeeded: set[tuple[str, str]] = set()
        for attempt in found[: self._limit]:
            key = attempt.queue, attempt.id
            # Beside other states, an event has one line, which says how it stands now. But a duplicate must not hide
            # that the work was done. A flow is also consumed whenever it begins to wait, which is no success.
            is_success = attempt.outcome == "consumed" and attempt.queue not in of_flows
            if len(query.states) == 1 or key not in (succeeded if is_success else listed):
                self._add(finished_hit(attempt))
            listed.add(key)
            if is_success:
                succeeded.add(key)

    def _attempts(self, **filters: Any) -> list[RecordedAttempt]:
        """Returns the attempts that ``HistoryStore.find`` has for the query's filters, newest first. ``filters``
        override those of the query. The outcome ``failed`` includes buried attempts."""
        query = self._query
        filters = {
            "queues": self._queues if query.queue else None,
            "name": None if "*" in query.name else query.name or None,
            "parent": query.parent or None,
            "before": query.before or None,
            "limit": self._limit + 1,
            **filters,
        }
        outcomes = self.filter.stored_outcomes()
        found = [each for outcome in outcomes for each in store_of(self._broker).find(outcome=outcome, **filters)]
        return sorted(found, key=lambda each: each.cursor, reverse=True)[: filters["limit"]]

    def _without_index(self) -> list[RecordedAttempt]:
        """Returns the attempts with the query's name and release, by reading the history backwards until it has more
        than the limit or the time is up."""
        found: list[RecordedAttempt] = []
        before = self._query.before or None
        while len(page := self._attempts(before=before, limit=RECENT)):
            found += filter(self._is_wanted, page)
            before = page[-1].cursor
            if len(page) < RECENT or len(found) > self._limit:
                break
            if time.monotonic() > self._until:
                self._cut(f"Attempts before {format_time(page[-1].ended, zone=True)} were not searched.", "finished")
                self.result.cursor = before
                break
        return found

    def _is_wanted(self, attempt: RecordedAttempt) -> bool:
        if not self.filter.accepts("finished", hit_phase(finished_hit(attempt))):
            return False
        return self._has_name(attempt.name) and self._query.release in ("", attempt.release)

    def _by_field(self) -> list[RecordedAttempt]:
        value, query = self._value, self._query
        readable = [queue for queue in self._queues if query.readable(queue)]
        only = {"queues": readable} if len(readable) < len(self._queues) else {}
        declared = {path for queue in registry.queues() for path in queue.search_by}
        paths: list[str | None] = [path for path in declared if value.path and value.in_field(path, value.plain)]
        paths = paths or [value.text.partition("=")[0].strip() if value.path else None]
        lookups = product(paths, value.spellings)
        found = [each for path, text in lookups for each in self._attempts(value=text, field=path, **only)]
        return [each for each in found if query.readable(each.queue)]

    def _in_attempt(self, attempt: RecordedAttempt) -> bool:
        return self._is_named(attempt.id, attempt.name) or (
            self._query.readable(attempt.queue) and in_attempt(self._value, attempt)
        )

    def _note_what_is_indexed(self, has_older: bool) -> None:
        if time_in_id(self._value.text) is not None:  # it is an id
            return
        by = "their whole id" if has_older else "their id, name and error"
        gap = f"In the history, jobs are found only by {by}, and by the fields that their queue names in search_by."
        if has_older:
            gap += f" The latest {RECENT:,} attempts were searched in full."
        indexed = {queue.name for queue in registry.queues() if queue.search_by}
        own = [queue for queue in self._queues if not role_of(queue).accompanies_flow]
        if registry.queues() and (lacking := [queue for queue in own if queue not in indexed]):
            gap += f" No field is named for {_listed(lacking)}."
        self.result.gaps.append(gap)

    def _matches(self, queue: str, readable: bool, message: Message) -> bool:
        query = self._query
        if (query.event and message.id != query.event) or not self._has_name(h.name_of(message.headers)):
            return False
        if query.parent and h.parent_of(message.headers)[1] != query.parent:
            return False
        if not query.text or (queue, message.id) in self._flows:
            return True
        return self._is_named(message.id, h.name_of(message.headers)) or (
            readable and in_message(self._value, message)
        )

    def _is_named(self, event: str, name: str) -> bool:
        if self._query.any_prefix:
            return abbreviates(self._query.text.strip(), event)
        is_prefix = any(abbreviates(text, event) for text in self._prefixes)
        return is_prefix or self._value.in_text(event) or (bool(name) and self._value.in_text(name))

    def _has_name(self, name: str) -> bool:
        return not self._query.name or name == self._query.name or fnmatchcase(name, self._query.name)

    def _add(self, hit: SearchHit) -> None:
        key = hit.queue, hit.id
        if hit.state != "flow" and (flow := self._flows.get(key)) and flow.is_unfinished_flow:
            if flow.row.state in (FlowState.WAITING, FlowState.SLEEPING):
                return  # it is only the flow's wake-up
            del self._flows[key]
        if not self.filter.accepts(hit.state, hit_phase(hit)):
            return
        if self._keep is None or self._keep(hit):
            self.result.counts[hit.state] += 1
            if self.result.counts[hit.state] <= self._limit:
                self.result.hits.append(hit)
                if hit.state != "finished":
                    self._live.add(key)

    def _cut(self, gap: str, state: str) -> None:
        self.result.gaps.append(gap)
        self.result.more.add(state)
        self.result.timed_out = True


def history_gaps(
    broker: Broker, queues: list[str] | None, since: float | None, knows_start: bool = False
) -> list[str]:
    """Returns sentences about the periods after ``since`` that the history lacks for these queues, or for any: the
    first period, the latest ``MAX_GAPS``, and the number of the others. ``knows_start`` leaves out the time before
    the history begins."""
    gaps = sorted(store_of(broker).gaps(queues, since or 0.0), key=lambda gap: gap.since)
    if knows_start:
        gaps = [gap for gap in gaps if gap.kind != "before"]
    sentences = []
    for gap in gaps[:1] + gaps[1:][-MAX_GAPS:]:
        if gap.kind == "pending":
            sentences.append("What has ended in the last few seconds may not be recorded yet.")
        else:
            when = (
                f"between {format_time(gap.since, zone=True)} and"
                if gap.since > 0 and gap.kind != "before"
                else "before"
            )
            where = f" in {_listed(sorted(gap.queues))}" if gap.queues else ""
            sentences.append(
                f"What ended{where} {when} {format_time(gap.until, zone=True)} is not known: {gap.reason}."
            )
    if len(gaps) > MAX_GAPS + 1:
        sentences.append(f"The history has {pluralize(len(gaps) - MAX_GAPS - 1, 'more gap')}.")
    return list(dict.fromkeys(sentences))


def _listed(queues: list[str]) -> str:
    return ", ".join(queues[:3]) + (f" and {pluralize(len(queues) - 3, 'more queue')}" if len(queues) > 3 else "")
