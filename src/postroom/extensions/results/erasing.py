"""Erases the jobs that were found from the table ``results``. All rows of an event go together, whatever their kinds.

A job or a flow that must end first may lose the value as it ends. So it gets a *mark*, a row with a hash by which the
next erasure of the same value finds it. The mark looks like an empty part of the output, which every release ignores.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from hashlib import blake2b
from itertools import chain, groupby
from operator import attrgetter
from typing import Final, Protocol

from postroom.base.formatting import pluralize
from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.extend import Erasure, ResultsTable, Stage, current, job_key

from .argument_hashes import ARGUMENTS, has_argument
from .chord_rows import task_of_part
from .kinds import RowKind
from .outcome_rows import progress_in
from .output_rows import OutputRows
from .results import DEFAULT_RETENTION, OUTPUT, Results, find_results
from .searched_rows import SearchedRow, scan_rows
from .states import ResultState

_MARK: Final = OUTPUT + "erased "
_CELERY_TASK_KEY: Final = "celery-task-meta-"


class UnfinishedFlows(Protocol):
    """Searches and ends the flows that have not ended, whose rows cannot simply be deleted."""

    def has_value(self, flow: SearchedRow) -> bool:
        """Returns whether the flow's own row has the value."""

    def release(self, flow: SearchedRow) -> bool:
        """Ends the flow, or begins to. Returns whether its rows may be deleted now."""


def erase(erasure: Erasure, flows: UnfinishedFlows) -> None:
    """Counts the selected events that have rows, in the broker and in the application's database. With
    ``erasure.delete`` it deletes their rows, unless they have not ended."""
    counted_events: set[tuple[str, str]] = set()  # An event can have rows in both tables.
    with erasure.place("The results"):
        for queue, event in erasure.started:
            _mark(erasure, queue, event)
    if erasure.broker.results is not None:
        with erasure.place("The results in the broker"):
            _erase_from_table(erasure.broker.results, erasure, flows, counted_events)
    database = current().database
    if database is not None:
        with erasure.place("The results in the application's database"):
            _erase_from_table(database.results(None), erasure, flows, counted_events)


def find_own_row(erasure: Erasure, queue: str, event_id: str) -> SearchedRow | None:
    """Returns an event's own row, or None if it has none."""
    results = find_results(erasure.broker, queue)
    if results is None:
        return None
    row = results.one(event_id)
    if row is None:
        return None
    return SearchedRow(queue, event_id, row)


def _mark(erasure: Erasure, queue: str, event_id: str) -> None:
    results = find_results(erasure.broker, queue)
    if results is not None and not erasure.value.in_text(event_id):
        step = _name_mark(erasure, event_id)
        results.add(event_id, step, item=0, state=0, source="", body=b"null", retention=DEFAULT_RETENTION)


def _name_mark(erasure: Erasure, event_id: str) -> str:
    text = ascii((event_id, erasure.value.text.casefold()))
    return _MARK + blake2b(text.encode(), digest_size=8).hexdigest()


def _find_unfinished_flow(erasure: Erasure, queue: str, event_id: str) -> SearchedRow | None:
    row = find_own_row(erasure, queue, event_id)
    if row is not None and row.is_unfinished_flow:
        return row
    return None


def _erase_from_table(
    table: ResultsTable, erasure: Erasure, flows: UnfinishedFlows, counted_events: set[tuple[str, str]]
) -> None:
    for queue, events in _find_matching_events(table, erasure, flows).items():
        unfinished_count = 0
        for event in events:
            flow = _find_unfinished_flow(erasure, queue, event)
            if flow is not None and ((queue, event) in erasure.callers or erasure.stage is Stage.RELATED):
                continue
            if flow is None and (queue, event) in erasure.started:
                continue
            if (queue, event) not in counted_events:
                counted_events.add((queue, event))
                erasure.counts[_describe_place(queue, flow)] += 1
            if not erasure.delete:
                continue
            if flow is not None:
                _mark(erasure, queue, event)
            if flow is None or flows.release(flow):
                Results(table, queue).forget(event)
            else:
                unfinished_count += 1
        if unfinished_count:
            erasure.left.append(
                f"{pluralize(unfinished_count, 'flow')} of {queue} must end first. A flow that waits is cancelled, "
                "and needs its checkpoints to compensate: erase again after its end."
            )


def _describe_place(queue: str, unfinished_flow: SearchedRow | None) -> str:
    if queue == CELERY_RESULTS:
        return "results of Celery's tasks"
    if unfinished_flow is not None:
        return f"unfinished flows of {queue}"
    return f"results and checkpoints of {queue}"


def _find_matching_events(table: ResultsTable, erasure: Erasure, flows: UnfinishedFlows) -> Mapping[str, set[str]]:
    """Returns the ids of the events in this table that the stage selects, by queue. That includes the ids in
    ``erasure.kept``, which is emptied."""
    ids_by_queue = erasure.kept
    erasure.kept = defaultdict(set)
    unlinked_counts: Counter[str] = Counter()
    for (queue, event), rows in groupby(scan_rows(table), attrgetter("queue", "event")):
        event_rows = _EventRows(erasure, flows, rows)
        if event_rows.select(table):
            ids_by_queue[queue].add(event)
        elif event_rows.is_unlinked and erasure.stage is Stage.ALL:
            unlinked_counts["Celery's tasks" if queue == CELERY_RESULTS else queue] += 1
    for owner, count in unlinked_counts.items():
        erasure.left.append(
            f"Release 0.10 or earlier has stored {pluralize(count, 'result')} of {owner} without the arguments, so "
            "Postroom cannot tell whose they are. Wait until they expire, or erase the ids of those that you know."
        )
    return ids_by_queue


class _EventRows:
    """Searches the rows with one queue and id. Their output may include that of earlier jobs with this id."""

    def __init__(self, erasure: Erasure, flows: UnfinishedFlows, rows: Iterator[SearchedRow]) -> None:
        self._erasure = erasure
        self._first = next(rows)  # This is the event's own row, if it has one.
        self._job_id = self._first.event
        if self._first.queue == CELERY_RESULTS:
            self._job_id = self._first.event.split(_CELERY_TASK_KEY, 1)[-1]
        self._key = job_key(self._first.queue, self._job_id)
        self._count = 0
        self._has_hashes = False
        self._has_data = False
        self._has_value = False
        self._has_value_in_output = False
        self._batches: list[tuple[int, float]] = []
        for row in chain([self._first], rows):
            if row.row.step == ARGUMENTS:
                self._search_arguments(row)
                if (progress := progress_in(row.row)) is not None and erasure.value.in_text(progress.text):
                    self._search(row, has_value=True)
                continue
            self._search(row, has_value=_has_value(erasure, flows, row))
            if row.kind is RowKind.CELERY and not row.row.step and row.row.source:
                self._search_arguments(row)

    @property
    def is_unlinked(self) -> bool:
        """Whether an ended job has left a result or output, but no hashes of its arguments."""
        has_ended = not self._first.row.step and not self._first.is_unfinished_flow
        return has_ended and self._has_data and not self._has_hashes

    def _search_arguments(self, searched: SearchedRow) -> None:
        erasure = self._erasure
        self._has_hashes = True
        if (searched.queue, self._job_id) in erasure.callers:
            return
        hashes = searched.row.source
        if has_argument(hashes, searched.event, erasure.value, is_listed=False):
            erasure.jobs.dedicated.add(self._key)
        elif not has_argument(hashes, searched.event, erasure.value, is_listed=True):
            return
        self._has_value = True
        erasure.selects(searched.queue, self._job_id, searched.row.at, has_value=True)

    def _search(self, searched: SearchedRow, *, has_value: bool) -> None:
        erasure = self._erasure
        row = searched.row
        self._count += 1
        self._has_data |= _is_result_or_output(searched)
        if has_value:
            erasure.selects(searched.queue, self._job_id, row.at, has_value=True)
        if row.step == OUTPUT:
            self._batches.append((row.item, row.at))
            self._has_value_in_output |= has_value
        else:
            self._has_value |= has_value
        is_chord_part = searched.queue == CELERY_RESULTS and bool(task_of_part(row.step))
        if is_chord_part and not has_value and erasure.jobs.has((CELERY_RESULTS, task_of_part(row.step)), row.at):
            erasure.left.append("A chord keeps the result of a task that was found, until it ends or expires.")

    def select(self, table: ResultsTable) -> bool:
        """Returns whether the stage erases all rows. If they belong to a later job than the one that was found, it
        empties only the earlier job's output."""
        erasure = self._erasure
        first = self._first
        if self._has_value or self._has_value_in_output:
            if erasure.stage is Stage.RELATED:
                return False
            if self._has_value or (first.queue, first.event) in erasure.callers:
                return True
        elif self._count == 1 and first.row.at >= erasure.began and self._key in erasure.cancelled:
            return False  # This row tells those who wait for the job that it will not run.
        if erasure.jobs.has(self._key, first.row.at):
            return True
        if erasure.delete:
            for item, written_at in self._batches:
                if erasure.jobs.has(self._key, written_at):
                    OutputRows(table, first.queue, first.event).empty(item)
        return False


def _is_result_or_output(searched: SearchedRow) -> bool:
    row = searched.row
    if row.step == OUTPUT:
        return row.body not in (b"", b"[]", b"null")
    is_outcome = searched.kind in (RowKind.RESULT, RowKind.FLOW, RowKind.CELERY) and not row.step
    return is_outcome and row.state == ResultState.DONE and row.body != b"null"


def _has_value(erasure: Erasure, flows: UnfinishedFlows, row: SearchedRow) -> bool:
    if row.is_unfinished_flow:
        return flows.has_value(row)
    if row.row.step.startswith(_MARK):
        return row.row.step == _name_mark(erasure, row.event)
    return row.contains(erasure.value)
