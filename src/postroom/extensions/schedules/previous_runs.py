"""Finds out whether the previous job of a schedule has ended, so that its runs neither overlap nor pile up."""

from contextlib import suppress
from datetime import datetime
from functools import cache
from typing import Any, Final

from postroom.base.wire.message import id_for_job
from postroom.base.wire.states import EventState
from postroom.base.wire.tick_ids import tick_id
from postroom.errors import PostroomError
from postroom.extend import Route, broker, store_of
from postroom.extensions.locate import in_history

from .publishing import is_blocked, read_figures
from .store import StoredSchedule

ANSWER_TIMEOUT: Final = 2.0
"""Seconds in which the consumers must say which events they run."""


class PreviousRuns:
    """Answers for one sweep. It asks about each queue once, and looks a single event up only if the queue has one
    that is old enough, or that may await a retry."""

    def __init__(self, now: datetime) -> None:
        self._now = now
        self._figures = cache(read_figures)
        self._running = cache(self._read_running)

    def is_unfinished(self, schedule: StoredSchedule, queue: Route[Any]) -> bool:
        if schedule.latest is None or schedule.times.missed == "all":
            return False
        if is_blocked(queue, schedule.times.missed, schedule.latest, self._now, self._figures):
            return True
        event_id = id_for_job(queue.job, tick_id(schedule.name, schedule.latest))
        with suppress(PostroomError):  # The broker or the history cannot be read.
            return (
                event_id in self._running(queue.name)
                or self._is_waiting(queue.name, event_id, schedule.latest)
                or self._is_retrying(queue.name, event_id)
            )
        return False

    def _read_running(self, queue: str) -> set[str]:
        figures = self._figures(queue)
        if figures is None or figures.in_hand == 0:
            return set()
        reports = broker().reports({queue: figures.consumers}, ANSWER_TIMEOUT, True)
        return {running.event for report in reports for running in report.running}

    def _is_waiting(self, queue: str, event_id: str, due: datetime) -> bool:
        figures = self._figures(queue)
        if figures is None or not figures.ready or not broker().shows_events:
            return False
        age = (self._now - due).total_seconds()
        if figures.oldest is not None and figures.oldest < age / 2:  # The event may have been published late.
            return False
        if in_history(broker(), queue, event_id) is not None:
            return False
        found = broker().find(queue, event_id)
        return found is not None and found.state in (EventState.READY, EventState.IN_HAND)

    def _is_retrying(self, queue: str, event_id: str) -> bool:
        figures = self._figures(queue)
        if figures is None or not (figures.delayed or figures.ready) or not broker().shows_events:
            return False
        attempt = store_of(broker()).last_attempt(queue, event_id)  # Unlike the queue, the history has an index.
        if attempt is None or attempt.final_outcome is not None:
            return False
        found = broker().find(queue, event_id)
        return found is not None and found.state is not EventState.DEAD
