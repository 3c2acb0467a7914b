"""The part of a search that reads the ready, delayed, running and dead events.

A consumer names at most 100 running events of a queue, and only the first of a batch. The others cannot be told from
prefetched ones. On RabbitMQ, running events are found only by id, name and tenant, and prefetched ones never.
"""

import time
from collections import Counter, defaultdict
from typing import Final

from msgspec import Struct

from postroom.base.formatting import pluralize
from postroom.base.policy.report import MAX_RUNNING, ConsumerReport, RunningEventReport
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState, Phase
from postroom.brokers.interface.inspection import MAX_PEEKED, Figures, InspectedEvent, MissingQueue
from postroom.errors import PostroomError

from .abbreviations import EventKey
from .hits import SearchHit, event_hit
from .search_gaps import abbreviate_queues
from .search_run import MIN_READ, SearchRun

MAX_DELAYED: Final = 20_000
"""RabbitMQ's delayed events are searched only if all queues together have no more than this."""
REPORT_TIMEOUT: Final = 0.4
"""Seconds in which consumers must say which events they run."""
SMALL_QUEUE: Final = 100
"""Up to this many events of a queue in one state are read even if the search has no time left."""
MAX_OVERTIME: Final = 10.0
"""Seconds after the deadline at which a search gives up even those, because the broker hardly answers."""
QUEUES_AT_ONCE: Final = 50
_EVERY_QUEUE: Final = ""
"""The queue of the one scan that reads RabbitMQ's delay queues, which all queues share."""


class _QueueScan(Struct, order=True):
    """The reading of a queue's events in one state. Scans sort by their estimated ``size``."""

    size: int
    queue: str
    state: EventState
    events_read: int = 0
    is_complete: bool = False
    has_enough: bool = False
    timed_out: bool = False


class QueueSearch:
    """Adds the matching events in the broker's queues to a search, and a gap for whatever it cannot read."""

    def __init__(self, run: SearchRun) -> None:
        self._run = run
        self._broker = run.broker
        self._places = run.filter.places
        self._consumer_counts: dict[str, int] = {}
        self._held_hits: dict[EventKey, SearchHit] = {}  # Only their consumers know whether these are running.
        self._unread_queues: defaultdict[tuple[EventState, str], list[str]] = defaultdict(list)  # by state and cause

    def search(self) -> None:
        scans = sorted(self._plan_scans())  # A large scan takes only the time that the small ones leave.
        if not self._run.query.event:  # An id is looked up in an index.
            self._read_small_queues([scan for scan in scans if scan.queue != _EVERY_QUEUE])
        scans = [scan for scan in scans if not scan.is_complete]
        for index, scan in enumerate(scans):
            deadline = self._run.deadline_for_share(shares=len(scans) - index)
            try:
                self._read_events(scan, deadline)
            except PostroomError as error:
                self._unread_queues[scan.state, str(error)] += self._queues_of(scan)
            else:
                self._report_unread_events(scan)
        for (state, cause), queues in self._unread_queues.items():
            self._run.add_gap(f"The {state} jobs of {abbreviate_queues(sorted(queues))} were not searched: {cause}")
        hides_held_events = not self._broker.shows_events
        if self._held_hits or (hides_held_events and self._places & {EventState.READY, EventState.RUNNING}):
            self._search_held_events()
        if hides_held_events and Phase.PREFETCHED in self._run.filter.phases:
            self._run.add_routine_gap(
                "RabbitMQ does not show prefetched jobs, which a worker has received but not started."
            )

    def _plan_scans(self) -> list[_QueueScan]:
        total_delayed = self._count_searchable_delayed()
        scans = []
        queues = list(self._run.queues)
        if self._run.signals_queue:
            queues.append(self._run.signals_queue)
        for queue, figures in self._broker.all_figures(queues).items():
            if isinstance(figures, Figures):
                self._consumer_counts[queue] = figures.consumers
                sizes = self._estimate_sizes(figures)
                if not self._reads_delayed(queue):
                    sizes.pop(EventState.DELAYED, None)
                scans += [_QueueScan(size, queue, state) for state, size in sizes.items() if size]
            elif not isinstance(figures, MissingQueue):
                self._run.add_gap(f"The queue {queue} was not searched: {figures}")
        if total_delayed and self._consumer_counts:
            scans.append(_QueueScan(total_delayed, _EVERY_QUEUE, EventState.DELAYED))
        return scans

    def _queues_of(self, scan: _QueueScan) -> list[str]:
        if scan.queue == _EVERY_QUEUE:
            return list(filter(self._reads_delayed, self._consumer_counts))
        return [scan.queue]

    def _reads_delayed(self, queue: str) -> bool:
        """Returns whether a queue's delayed events are searched. Nearly all among a flow's signals are timers, which
        the flow itself stands for. So these are read only for a search that asks for the others."""
        if queue != self._run.signals_queue:
            return True
        return bool(self._run.filter.phases & {Phase.RETRYING, Phase.SCHEDULED})

    def _count_searchable_delayed(self) -> int:
        """Returns the number of delayed events of all queues on RabbitMQ, which cannot count them by queue. Returns
        0 if they are not to be searched, and for other brokers."""
        run = self._run
        count = 0
        if not self._broker.counts_exactly and EventState.DELAYED in self._places:
            count = self._broker.delayed()
        is_overview = len(run.query.states) > 2 and (run.query.parent or run.is_listing)
        if is_overview and not self._broker.shows_events:
            # Nobody has asked for these, and to read them would hold up the consumers.
            run.add_gap(
                "Retrying and scheduled jobs were not searched, because reading them slows RabbitMQ's workers down. "
                "To include them, search for one of these states."
            )
            return 0
        if count > MAX_DELAYED:
            run.add_gap(
                f"Retrying and scheduled jobs were not searched, because the {pluralize(count, 'delayed job')} in "
                "RabbitMQ are too many to search."
            )
            return 0
        return count

    def _estimate_sizes(self, figures: Figures) -> dict[EventState, int]:
        """Returns how many events of a queue must be read in each state. Events in hand count as ready."""
        sizes = {}
        in_hand = 0
        if self._broker.shows_events:
            in_hand = figures.in_hand or 0
        if EventState.READY in self._run.query.states:
            sizes[EventState.READY] = figures.ready + in_hand
        elif EventState.READY in self._places or EventState.RUNNING in self._places:
            sizes[EventState.READY] = in_hand
        if EventState.DELAYED in self._places:
            sizes[EventState.DELAYED] = figures.delayed or 0
        if EventState.DEAD in self._places:
            sizes[EventState.DEAD] = figures.dead
        return sizes

    def _read_small_queues(self, scans: list[_QueueScan]) -> None:
        """Completes the small scans that the broker can read together."""
        for state in (EventState.DEAD, EventState.DELAYED, EventState.READY):
            small_scans = [scan for scan in scans if scan.state is state and scan.size <= SMALL_QUEUE]
            for start in range(0, len(small_scans), QUEUES_AT_ONCE):
                if not self._has_time_for(small_scans[start]):
                    return
                batch = {scan.queue: scan for scan in small_scans[start : start + QUEUES_AT_ONCE]}
                try:
                    self._read_together(batch, state, SMALL_QUEUE)
                except PostroomError:
                    return  # Each scan is then tried alone, and reports its own error.

    def _read_together(self, scans: dict[str, _QueueScan], state: EventState, limit: int) -> None:
        for queue, events in self._broker.read_small_queues(list(scans), state, limit).items():
            is_readable = self._run.query.readable(queue)
            for event in events:
                self._examine(queue, scans[queue], event, is_readable=is_readable)
            scans[queue].is_complete = True

    def _has_time_for(self, scan: _QueueScan) -> bool:
        query = self._run.query
        deadline = self._run.deadline
        # A job's page must not wait while RabbitMQ's queues are read one by one for its children.
        is_incidental = query.parent and not self._broker.shows_events
        if scan.size <= SMALL_QUEUE and not (query.strict_deadline or is_incidental):
            deadline += MAX_OVERTIME
        return not self._run.has_reached(deadline)

    def _read_events(self, scan: _QueueScan, deadline: float) -> None:
        run = self._run
        if scan.queue == _EVERY_QUEUE:
            scan.timed_out = not self._has_time_for(scan)
            if not scan.timed_out:
                self._read_together(dict.fromkeys(self._queues_of(scan), scan), scan.state, MAX_DELAYED)
            return
        is_readable = run.query.readable(scan.queue)
        only_held = scan.state is EventState.READY and EventState.READY not in run.query.states

        def visit(event: InspectedEvent) -> bool:
            """Returns True to end the scan."""
            self._examine(scan.queue, scan, event, is_readable=is_readable)
            if only_held and scan.events_read >= scan.size:
                return True
            if run.is_listing and scan.events_read >= max(run.limit, MIN_READ):
                scan.has_enough = True
            elif only_held or scan.events_read >= MIN_READ:
                scan.timed_out = run.has_reached(deadline)
            return scan.has_enough or scan.timed_out

        if run.query.event and self._broker.shows_events:
            self._broker.browse_by_id(scan.queue, run.query.event, scan.state, visit)
        elif not self._has_time_for(scan):
            scan.timed_out = True
        elif run.query.parent:
            self._broker.browse_for_children(scan.queue, run.query.parent, scan.state, visit)
        else:
            self._broker.browse(scan.queue, scan.state, visit)

    def _examine(self, queue: str, scan: _QueueScan, event: InspectedEvent, *, is_readable: bool) -> None:
        if event.state is EventState.READY and EventState.READY not in self._run.query.states:
            return
        scan.events_read += 1
        if self._run.matches(queue, event.message, is_readable=is_readable):
            self._add_event(queue, event)

    def _add_event(self, queue: str, event: InspectedEvent) -> None:
        hit = event_hit(queue, event)
        if event.state is EventState.IN_HAND and self._run.query.tells_running:
            self._held_hits[queue, hit.id] = hit
        else:
            self._run.add_hit(hit)

    def _report_unread_events(self, scan: _QueueScan) -> None:
        run = self._run
        if scan.has_enough:
            run.result.more.add(scan.state)
        elif scan.timed_out and not scan.events_read:
            self._unread_queues[scan.state, "the time ran out."] += self._queues_of(scan)
            run.result.more.add(scan.state)
            run.result.timed_out = True
        elif scan.timed_out:
            jobs = f"{scan.state} jobs of {scan.queue}"
            if self._broker.counts_exactly:
                jobs = f"of the {scan.size:,} {jobs}"
            part = "some" if run.query.parent else f"the first {scan.events_read:,}"  # The broker may have read more.
            run.add_timeout_gap(f"Only {part} {jobs} were searched.", scan.state)
        elif scan.state is EventState.READY and not self._broker.shows_events and scan.events_read < scan.size:
            run.result.more.add(EventState.READY)
            run.add_gap(
                f"Only {scan.events_read:,} of the {scan.size:,} ready jobs of {scan.queue} were searched, because "
                f"RabbitMQ shows only the first {MAX_PEEKED:,}, and none that has a key, a limit or a rate."
            )

    def _search_held_events(self) -> None:
        """Asks the consumers which of their events are running, and adds the hits among all that they hold."""
        shows_events = self._broker.shows_events
        reports = self._ask_consumers()
        running_keys = self._mark_running_hits(reports)
        answer_counts = Counter(report.queue for report in reports)
        partly_reported_queues = {report.queue for report in reports if report.started > len(report.running)}
        for key, hit in self._held_hits.items():
            if key not in running_keys:
                if hit.queue in partly_reported_queues and EventState.READY not in self._places:
                    # It may be one of the running events that its consumer has not named.
                    hit.at = None
                    hit.detail = EventState.IN_HAND
                    hit.mark = b""
                elif answer_counts[hit.queue] >= max(1, self._consumer_counts.get(hit.queue, 0)):
                    hit.state = EventState.READY
                    hit.detail = EventState.IN_HAND
            if hit.state in self._places:
                self._run.add_hit(hit)
        if partly_reported_queues and (shows_events or EventState.RUNNING in self._places):
            if not shows_events:
                self._report_unnamed_events(partly_reported_queues, "were not searched")
            elif self._held_hits.keys() - running_keys:
                self._report_unnamed_events(
                    partly_reported_queues, "are shown as prefetched, and may be running or waiting"
                )
        if not shows_events and EventState.READY in self._run.query.states:
            self._report_ready_events_of_consumers(reports)
        if not shows_events and any(self._consumer_counts.values()) and not self._run.is_listing:
            self._run.add_routine_gap(
                "RabbitMQ does not show the jobs that workers hold. Running ones were searched by id and name only."
            )

    def _report_ready_events_of_consumers(self, reports: list[ConsumerReport]) -> None:
        """Adds a gap for the events that are counted as ready, although they wait in a consumer."""
        counts: Counter[str] = Counter()
        for report in reports:
            counts[report.queue] += report.with_limited_in_lines().lines.followers
        for queue, count in (+counts).items():
            self._run.result.more.add(EventState.READY)
            self._run.add_gap(
                f"Workers hold {pluralize(count, 'ready job')} of {queue} for their order or their limit, and "
                "RabbitMQ does not show these."
            )

    def _ask_consumers(self) -> list[ConsumerReport]:
        if self._broker.shows_events:
            counts = {hit.queue: self._consumer_counts[hit.queue] for hit in self._held_hits.values()}
        else:
            counts = {queue: count for queue, count in self._consumer_counts.items() if count}
        try:
            return self._broker.reports(counts, REPORT_TIMEOUT)
        except PostroomError as error:
            self._run.add_gap(f"Running jobs may be missing, because the workers could not be asked: {error}")
            return []

    def _mark_running_hits(self, reports: list[ConsumerReport]) -> set[EventKey]:
        """Gives each held hit that is running its start and its host, and returns the keys of these hits."""
        running_keys = set()
        for report in reports:
            for attempt in report.running:
                key = report.queue, attempt.event
                if not self._broker.shows_events:
                    self._match_reported_event(report.queue, attempt)
                hit = self._held_hits.get(key)
                if hit is not None:
                    running_keys.add(key)
                    hit.at = time.time() - attempt.seconds
                    hit.host = report.consumer
                    hit.mark = b""
        return running_keys

    def _match_reported_event(self, queue: str, report: RunningEventReport) -> None:
        message = Message(report.event, b"", {h.NAME: report.name, h.TENANT: report.tenant}, 0.0)
        if self._run.matches(queue, message, is_readable=self._run.query.readable(queue)):
            hit = SearchHit(queue, report.event, EventState.RUNNING, at=None, name=report.name, tenant=report.tenant)
            self._held_hits[queue, hit.id] = hit

    def _report_unnamed_events(self, queues: set[str], consequence: str) -> None:
        self._run.add_gap(
            f"Some jobs that workers of {abbreviate_queues(sorted(queues))} hold {consequence}. A worker reports at "
            f"most {MAX_RUNNING} running jobs of a queue, and only the first job of a batch."
        )
