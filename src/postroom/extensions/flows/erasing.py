"""Erases a value from the table ``results``: from kept results, checkpoints and flows."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial

from postroom.base.formatting import counted
from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.base.wire.states import CancelOutcome
from postroom.extend import CancelRequest, Erasure, ResultsTable, SweepAction, current
from postroom.extensions.results.results import Results, results_beside
from postroom.extensions.results.states import FlowState

from .cancelling import cancel
from .searched_rows import Kept, in_kept, kept_rows


def erase_event(erasure: Erasure, request: CancelRequest, proceed: Callable[[], CancelOutcome]) -> CancelOutcome:
    """Cancels a waiting event that ``postroom erase`` has found. The event of an unfinished flow is only noted in
    ``erasure.kept`` and counts as erased, because ``erase`` handles the flow."""
    own = _own_row(erasure, request.queue, request.event_id)
    if own is None:
        return cancel(erasure.broker, request, proceed)
    if own.is_unfinished_flow:
        erasure.kept[request.queue].add(request.event_id)
        return CancelOutcome.CANCELLED
    return proceed()


def erase(erasure: Erasure) -> None:
    """Counts the results, checkpoints and flows that contain the value, in the broker and in the application's
    database. With ``erasure.delete`` it deletes them, but only cancels a flow that has neither ended nor died."""
    counted_once: set[tuple[str, str]] = set()  # an event can have rows in both tables
    if erasure.broker.results is not None:
        with erasure.place("The results in the broker"):
            _erase_in(erasure.broker.results, erasure, counted_once)
    if (database := current().database) is not None:
        with erasure.place("The results in the application's database"):
            _erase_in(database.results(None), erasure, counted_once)


def _erase_in(table: ResultsTable, erasure: Erasure, counted_once: set[tuple[str, str]]) -> None:
    broker = erasure.broker
    for queue, events in _matching(table, erasure).items():
        cancelled = 0
        for event in events:
            own = _own_row(erasure, queue, event)
            flow = own.row if own is not None and own.is_unfinished_flow else None
            if (queue, event) not in counted_once:
                counted_once.add((queue, event))
                kind = "results and checkpoints" if flow is None else "unfinished flows"
                erasure.counts["results of Celery's tasks" if queue == CELERY_RESULTS else f"{kind} of {queue}"] += 1
            if not erasure.delete:
                continue
            if flow is not None and flow.state != FlowState.DEAD:
                # Without its checkpoints, its finished steps would run again.
                cancel(broker, CancelRequest(queue, event), partial(broker.cancel, queue, event, False))
                cancelled += 1
                continue
            if flow is not None:
                _drop_dead_flow(erasure, queue, event)
            Results(table, queue).forget(event)
        if cancelled:
            erasure.left.append(
                f"{counted(cancelled, 'flow')} of {queue} must end first. A flow that waits is cancelled, and needs "
                "its checkpoints to compensate: run this command again after its end."
            )


def _matching(table: ResultsTable, erasure: Erasure) -> Mapping[str, set[str]]:
    """Returns the ids of the events with the value in this table, by queue. The result includes the ids in
    ``erasure.kept``, which is emptied."""
    found, erasure.kept = erasure.kept, defaultdict(set)
    for kept in kept_rows(table):
        if in_kept(erasure.value, kept):
            found[kept.queue].add(kept.event)
    return found


def _own_row(erasure: Erasure, queue: str, event_id: str) -> Kept | None:
    stored = results_beside(erasure.broker, queue)
    row = None if stored is None else stored.one(event_id)
    return None if row is None else Kept(queue, event_id, row)


def _drop_dead_flow(erasure: Erasure, queue: str, event_id: str) -> None:
    swept = erasure.broker.sweep_dead_by_id(queue, [event_id], lambda _: SweepAction.DROP)
    if swept.get(SweepAction.DROP) and (stored := results_beside(erasure.broker, queue)) is not None:
        stored.forget_dead([event_id])
