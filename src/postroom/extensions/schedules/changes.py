"""What a schedule is, and what a change does to it.

A change may arrive late and more than once: from its caller, from its transaction, from the outbox and from the
queue. So the definition and the pause each follow the change that was made last, whichever arrives last.
"""

from datetime import datetime
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.base.wire.tenants import MARK, split_id
from postroom.base.wire.tick_ids import tick_id


class StoredSchedule(Struct, frozen=True):
    """A schedule as its row stores it.

    Attributes:
        version: The version of the job's payload that ``payload`` has.
        is_call: Whether ``payload`` holds arguments by their names.
        next: When the schedule is due, or None while it is paused.
        latest: The time for which its job was last enqueued.
        problem: Why its job cannot be enqueued, or an empty string.
        retry_at: When a stalled schedule is tried again. None if it is not stalled.
        details: The call's header ``CALL_DETAILS``.
        tenant: The headers that name the tenant for which its job runs. Release 0.11 and earlier have none.
    """

    name: str
    job: str
    payload: Any
    version: int
    is_call: bool
    times: ScheduleTimes
    next: datetime | None = None
    latest: datetime | None = None
    problem: str = ""
    retry_at: float | None = None
    details: str = ""
    tenant: Headers | None = None

    @property
    def headers(self) -> Headers:
        """The headers that say how to read the payload, and for whom the job runs."""
        headers: Headers = {h.CALL: True} if self.is_call else {}
        if self.details:
            headers[h.CALL_DETAILS] = self.details
        return headers | (self.tenant or {})

    def event_id(self, due: datetime) -> str:
        """Returns the id of the job that is due at this time."""
        chosen_name, label = split_id(self.name)
        return tick_id(chosen_name, due) + (MARK + label if label else "")


class ScheduleEvent(Struct, frozen=True, omit_defaults=True):
    """A change of the schedule ``name``, or a request for a sweep, which has no name.

    Only ``set`` has ``schedule`` and ``paused``. If ``paused`` is None, a paused schedule stays paused."""

    action: Literal["set", "pause", "resume", "delete", "sweep"]
    name: str = ""
    schedule: StoredSchedule | None = None
    paused: bool | None = None
    has_yielded: bool = False
    """Whether a sweep has gone to the end of the queue once."""


class Marks(Struct, frozen=True):
    """When a name was last set or deleted, and last paused or resumed, in seconds since the epoch, and with what
    result. They outlast a deletion."""

    defined_at: float = 0.0
    is_deleted: bool = False
    paused_at: float = 0.0
    is_paused: bool = False


def marks_after(marks: Marks, event: ScheduleEvent, made_at: float, exists: bool) -> Marks:
    """Returns the marks after a change that was made at ``made_at``. ``exists`` says whether the schedule does."""
    if event.action in ("set", "delete") and made_at >= marks.defined_at:
        marks = replace(marks, defined_at=made_at, is_deleted=event.action == "delete")
    is_paused = _requested_pause(event, exists=exists)
    if is_paused is not None and made_at >= marks.paused_at:
        marks = replace(marks, paused_at=made_at, is_paused=is_paused)
    return marks


def _requested_pause(event: ScheduleEvent, exists: bool) -> bool | None:
    """Returns whether a change leaves the schedule paused, or None if it has no say in that."""
    if event.action != "set":
        return event.action == "pause"
    if exists:
        return event.paused
    return bool(event.paused)


def schedule_after(
    old: StoredSchedule | None, event: ScheduleEvent, made_at: float, marks: Marks, now: datetime
) -> StoredSchedule | None:
    """Returns a schedule after a change that ``marks`` include, or None if there is none then. Marks from before the
    change do not count, because release 0.5 has stored changes without them."""
    if marks.is_deleted and marks.defined_at >= made_at:
        return None
    new = old
    if event.schedule is not None and made_at >= marks.defined_at:
        new = event.schedule
    if new is None:
        return None
    is_paused = old is not None and old.next is None
    if marks.paused_at >= made_at:
        is_paused = marks.is_paused
    latest = None if old is None else old.latest
    following = None if is_paused else _next_run(old, new.times, max(now, latest or now))
    return replace(new, next=following, latest=latest, problem="", retry_at=None)


def _next_run(old: StoredSchedule | None, times: ScheduleTimes, after: datetime) -> datetime:
    """Returns when a schedule is due. One whose times stay keeps its next run."""
    if old is not None and old.next is not None and old.times == times:
        return old.next
    return times.after(after)
