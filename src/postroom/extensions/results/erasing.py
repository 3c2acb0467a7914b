"""Erases a value from the table ``results``. All rows of an event go together, whatever their kinds."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Protocol

from postroom.base.formatting import pluralize
from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.extend import Erasure, ResultsTable, current

from .results import Results, find_results
from .searched_rows import SearchedRow, scan_rows


class UnfinishedFlows(Protocol):
    """What an erasure needs from flows, because the rows of one that has not ended cannot simply be deleted."""

    def has_value(self, flow: SearchedRow) -> bool:
        """Returns whether the flow's own row has the value."""

    def release(self, flow: SearchedRow) -> bool:
        """Ends the flow, or begins to. Returns whether its rows may be deleted now."""


def erase(erasure: Erasure, flows: UnfinishedFlows) -> None:
    """Counts the events whose rows contain the value, in the broker and in the application's database. With
    ``erasure.delete`` it deletes their rows, unless a flow still needs them."""
    counted_once: set[tuple[str, str]] = set()  # an event can have rows in both tables
    if erasure.broker.results is not None:
        with erasure.place("The results in the broker"):
            _erase_from_table(erasure.broker.results, erasure, flows, counted_once)
    if (database := current().database) is not None:
        with erasure.place("The results in the application's database"):
            _erase_from_table(database.results(None), erasure, flows, counted_once)


def find_own_row(erasure: Erasure, queue: str, event_id: str) -> SearchedRow | None:
    stored = find_results(erasure.broker, queue)
    row = None if stored is None else stored.one(event_id)
    return None if row is None else SearchedRow(queue, event_id, row)


def _erase_from_table(
    table: ResultsTable, erasure: Erasure, flows: UnfinishedFlows, counted_once: set[tuple[str, str]]
) -> None:
    for queue, events in _find_matching_events(table, erasure, flows).items():
        still_running = 0
        for event in events:
            own = find_own_row(erasure, queue, event)
            flow = own if own is not None and own.is_unfinished_flow else None
            if (queue, event) not in counted_once:
                counted_once.add((queue, event))
                erasure.counts[_describe_place(queue, flow)] += 1
            if not erasure.delete:
                continue
            if flow is None or flows.release(flow):
                Results(table, queue).forget(event)
            else:
                still_running += 1
        if still_running:
            erasure.left.append(
                f"{pluralize(still_running, 'flow')} of {queue} must end first. A flow that waits is cancelled, and "
                "needs its checkpoints to compensate: run this command again after its end."
            )


def _describe_place(queue: str, unfinished_flow: SearchedRow | None) -> str:
    if queue == CELERY_RESULTS:
        return "results of Celery's tasks"
    return f"results and checkpoints of {queue}" if unfinished_flow is None else f"unfinished flows of {queue}"


def _find_matching_events(table: ResultsTable, erasure: Erasure, flows: UnfinishedFlows) -> Mapping[str, set[str]]:
    """Returns the ids of the events with the value in this table, by queue. The result includes the ids in
    ``erasure.kept``, which is emptied."""
    found = erasure.kept
    erasure.kept = defaultdict(set)
    for kept in scan_rows(table):
        has_value = flows.has_value(kept) if kept.is_unfinished_flow else kept.contains(erasure.value)
        if has_value:
            found[kept.queue].add(kept.event)
    return found
