"""Starts a sweep when a schedule is due, and shows the schedules to commands and the dashboard."""

import logging
import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from postroom.base.wire.message import new_id
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.errors import PostroomError
from postroom.extend import (
    Extension,
    Handler,
    PlannedSchedule,
    QueuePolicy,
    ScheduledCall,
    current_tenant,
    find_queue,
    queue_json_publish,
    send_messages,
)
from postroom.extensions.results.outcomes import check_table
from postroom.extensions.results.schedule_rows import FOR_EVER, ScheduleState

from .changes import ScheduleEvent, StoredSchedule
from .handler import message_for
from .publishing import queue_and_event
from .store import ScheduleStore

log = logging.getLogger("postroom")

READ_INTERVAL: Final = 5.0
"""Seconds after which an idle executor reads the earliest time again, which another one may have changed."""
REPEAT_INTERVAL: Final = 30.0
"""Seconds after which a sweep is published again if nothing has advanced."""
MAX_REPORTED: Final = 10
"""How many late schedules, and how many stalled ones, are reported as problems."""


class RunTimeSchedules(Extension):
    def __init__(self) -> None:
        self._next_read_at = 0.0
        self._swept_for: float | None = None  # the due time for which the last sweep was published
        self._swept_at = 0.0

    def policy(self, queue: str) -> QueuePolicy | None:
        return QueuePolicy(is_scheduler=True) if queue == SCHEDULES else None

    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Returns the handler unchanged. Raises PostroomError if there is no table for the schedules."""
        if queue == SCHEDULES:
            check_table(queue)
        return handler

    def read_soon(self) -> None:
        self._next_read_at = 0.0

    def maintain(self, queue: str) -> None:
        now = time.time()
        if queue != SCHEDULES or now < self._next_read_at:
            return
        self._next_read_at = now + READ_INTERVAL
        try:
            self._sweep_if_due(now)
        except Exception as error:  # noqa: BLE001 - the consumer reports an outage, and this is tried again
            log.debug("the schedules cannot be read: %s", error)

    def _sweep_if_due(self, now: float) -> None:
        earliest = ScheduleStore().earliest(now + READ_INTERVAL)
        if earliest is None:
            return
        self._next_read_at = min(self._next_read_at, earliest)
        if earliest <= now and (earliest != self._swept_for or now - self._swept_at >= REPEAT_INTERVAL):
            queue_json_publish(SCHEDULES, ScheduleEvent("sweep"), outbox=False)
            self._swept_for = earliest
            self._swept_at = now

    def schedules(self) -> list[PlannedSchedule]:
        return [_planned(schedule) for schedule in ScheduleStore().page()]

    def scheduled_calls(self) -> Iterator[ScheduledCall]:
        for schedule in ScheduleStore().scan():
            message = partial(message_for, schedule, new_id())
            yield ScheduledCall(schedule.name, schedule.job, is_paused=schedule.next is None, message=message)

    def search_schedules(self, text: str, limit: int) -> tuple[list[PlannedSchedule], int]:
        schedules, total = ScheduleStore().search(text, limit)
        return [_planned(schedule) for schedule in schedules], total

    def find_schedule(self, name: str) -> PlannedSchedule | None:
        schedule = ScheduleStore().get(name) if name.isprintable() else None
        return None if schedule is None else _planned(schedule)

    def troubled_schedules(self) -> list[PlannedSchedule]:
        store = ScheduleStore()
        late = store.due(ScheduleState.ACTIVE, time.time(), MAX_REPORTED)
        stalled = store.due(ScheduleState.STALLED, FOR_EVER, MAX_REPORTED)
        return [_planned(schedule) for schedule, _ in (*late, *stalled)]

    def publish_schedule(self, name: str) -> str:
        return run_now(name)


def run_now(name: str, uncommitted: StoredSchedule | None = None) -> str:
    """Enqueues a schedule's job at once, and returns its id. ``uncommitted`` replaces the stored schedule."""
    schedule = uncommitted or ScheduleStore().find(name, current_tenant())
    if schedule is None:
        raise PostroomError(f"there is no schedule {name!r}: set it first, and commit if that is in a transaction")
    message = message_for(schedule, new_id())
    send_messages(find_queue(schedule.job).name, [message], outbox=False)
    return message.id


def _planned(schedule: StoredSchedule) -> PlannedSchedule:
    latest_id = "" if schedule.latest is None else schedule.event_id(schedule.latest)
    queue, event = queue_and_event(schedule.job, latest_id)
    return PlannedSchedule(
        queue=queue,
        schedule=str(schedule.times),
        latest=schedule.latest,
        next=schedule.next,
        name=schedule.name,
        problem=schedule.problem,
        event=event,
        origin="run time",
    )
