"""Remembers the schedules that open transactions have set, so that ``run_now`` does not use what they replace."""

from typing import Final
from weakref import WeakKeyDictionary

from postroom.extend import UncommittedPublish, uncommitted

from .changes import ScheduleEvent, StoredSchedule

_schedules: Final[WeakKeyDictionary[UncommittedPublish, StoredSchedule]] = WeakKeyDictionary()
"""An entry ends with its transaction."""


def remember(event: ScheduleEvent, event_id: str) -> None:
    """Keeps the schedule of a published change, if the caller's transaction holds that back."""
    if event.schedule is None:
        return
    publish = uncommitted(event_id)
    if publish is not None:
        _schedules[publish] = event.schedule


def uncommitted_schedule(name: str) -> StoredSchedule | None:
    """Returns the schedule that the caller's transaction has last set under this name, or None."""
    for reference in reversed(_schedules.keyrefs()):  # This is a copy, so other threads may add entries.
        publish = reference()
        if publish is None or _schedules[publish].name != name:
            continue
        if uncommitted(publish.ids[0]) is publish:
            return _schedules[publish]
    return None
