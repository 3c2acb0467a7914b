"""Applies the rule of ``policy.overlap`` to the schedules that a worker stores, and to periodic flows."""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from typing import Final

from msgspec import Struct

from postroom.base.policy.overlap import MAX_UNKNOWN, RunState, must_wait
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.errors import BrokerError
from postroom.extend import broker
from postroom.extensions.locate import RunLookup

from .publishing import queue_and_event

log = logging.getLogger("postroom")


class PreviousRun(Struct, frozen=True):
    """The event of a schedule's previous run. ``next_due`` is when the run after it is due."""

    queue: str
    event_id: str
    next_due: datetime


_last_seen: Final[dict[PreviousRun, float]] = {}
"""When this process last knew that a run was unfinished. A restart loses this, which only shortens the wait for a run
whose state is unknown."""


def previous_run(target: str, times: ScheduleTimes, event_id: str, due: datetime) -> PreviousRun | None:
    """Describes the event that a schedule has published for the time ``due``. Returns None with ``missed="all"``,
    whose runs may pile up."""
    if times.missed == "all":
        return None
    return PreviousRun(*queue_and_event(target, event_id), times.after(due))


class PreviousRuns:
    """Finds out which previous runs still block their schedules at the time ``now``. Each sweep creates one."""

    def __init__(self, now: datetime) -> None:
        self._now = now.timestamp()
        self._lookup = RunLookup(broker())
        for run, seen in list(_last_seen.items()):
            if abs(self._now - seen) > MAX_UNKNOWN:
                _last_seen.pop(run, None)

    def check[S](
        self, schedules: Sequence[S], previous_run_of: Callable[[S], PreviousRun | None]
    ) -> list[tuple[S, bool]]:
        """Returns each schedule, and whether it must wait for its previous run. A broken schedule does not wait."""
        runs: list[PreviousRun | None] = []
        for schedule in schedules:
            try:
                runs.append(previous_run_of(schedule))
            except Exception:  # noqa: BLE001 - publishing meets the same error, which becomes the schedule's problem
                runs.append(None)
        blocking = self.blocking(run for run in runs if run is not None)
        return [(schedule, run in blocking) for schedule, run in zip(schedules, runs, strict=True)]

    def blocking(self, runs: Iterable[PreviousRun]) -> set[PreviousRun]:
        """Returns the runs for which their schedules must wait. It asks about each queue once."""
        by_queue: defaultdict[str, list[PreviousRun]] = defaultdict(list)
        for run in runs:
            by_queue[run.queue].append(run)
        blocking: set[PreviousRun] = set()
        for queue, queue_runs in by_queue.items():
            states = self._states(queue, [run.event_id for run in queue_runs])
            blocking.update(run for run in queue_runs if self._blocks(run, states[run.event_id]))
        return blocking

    def _states(self, queue: str, event_ids: list[str]) -> dict[str, RunState]:
        try:
            return self._lookup.states(queue, event_ids)
        except BrokerError as error:
            log.debug("the previous runs in %s cannot be looked up: %s", queue, error)
            return dict.fromkeys(event_ids, RunState.UNKNOWN)

    def _blocks(self, run: PreviousRun, state: RunState) -> bool:
        if state is RunState.UNFINISHED:
            _last_seen[run] = self._now
        return must_wait(state, self._now, run.next_due.timestamp(), _last_seen.get(run, 0.0))
