"""The schedules in the table ``results``. Each is the own row of an "event" that has its name, and the row's ``at``
is when a consumer must look at it next. So the index of flows finds those that are due."""

from collections.abc import Callable
from datetime import datetime
from enum import IntEnum
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.base.schedules.schedule_times import Schedule
from postroom.base.wire import headers as h
from postroom.base.wire.codec import to_json
from postroom.base.wire.message import Headers, new_id
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.extensions.results.results import Row, results

FOR_EVER: Final = 1e10  # seconds
PAGE_SIZE: Final = 1000

_WITH_PREFIX: Final = f"""
SELECT event, body FROM results WHERE queue = %s AND event >= %s AND substr(event, 1, %s) = %s
ORDER BY event LIMIT {PAGE_SIZE}
"""  # noqa: S608
_DUE: Final = "SELECT body, at, source FROM results WHERE queue = %s AND step = '' AND state = %s AND at <= %s"


class ScheduleState(IntEnum):
    """The integers are stored, and differ from those of flows and results."""

    ACTIVE = 100
    STALLED = 101
    """It is broken or blocked, and is tried again at the row's time."""
    PAUSED = 102


class StoredSchedule(Struct, frozen=True):
    """``payload`` has this ``version`` of the job's payload, and ``is_call`` if it has arguments by their names.
    ``next`` is None while the schedule is paused, and ``retry_at`` is set while it is stalled. ``details`` is the
    call's header ``CALL_DETAILS``."""

    name: str
    job: str
    payload: Any
    version: int
    is_call: bool
    times: Schedule
    next: datetime | None = None
    latest: datetime | None = None
    problem: str = ""
    retry_at: float | None = None
    details: str = ""

    @property
    def headers(self) -> Headers:
        """The headers that say how to read the payload."""
        headers: Headers = {h.CALL: True} if self.is_call else {}
        return headers | {h.CALL_DETAILS: self.details} if self.details else headers


Version = tuple[float, str]
"""The time and the source of a row, which a write compares."""
Change = Callable[[StoredSchedule | None], StoredSchedule | None]

_decode: Final = msgspec.json.Decoder(StoredSchedule).decode


class ScheduleStore:
    """Raises BrokerError, and Unsupported if there is no table."""

    def __init__(self) -> None:
        self._results = results(SCHEDULES)

    def get(self, name: str) -> StoredSchedule | None:
        row = self._results.one(name)
        return None if row is None else _decode(row.body)

    def list_all(self, prefix: str = "") -> list[StoredSchedule]:
        found: dict[str, StoredSchedule] = {}
        first = ""
        while True:
            rows = self._results.table(_WITH_PREFIX, (SCHEDULES, first, len(prefix), prefix), False)
            found.update((name, _decode(bytes(body))) for name, body in rows)
            if len(rows) < PAGE_SIZE:
                return list(found.values())
            first = rows[-1][0]

    def due(self, state: ScheduleState, until: float, limit: int) -> list[tuple[StoredSchedule, Version]]:
        """Returns the schedules in this state whose rows' times are the earliest, up to ``until``."""
        rows = self._results.table(f"{_DUE} ORDER BY at LIMIT %s", (SCHEDULES, int(state), until, limit), False)
        return [(_decode(bytes(body)), (float(at), str(source))) for body, at, source in rows]

    def earliest(self, until: float) -> float | None:
        """Returns the first time up to ``until`` at which a schedule must be looked at."""
        found = [*self.due(ScheduleState.ACTIVE, until, 1), *self.due(ScheduleState.STALLED, until, 1)]
        return min((at for _, (at, _) in found), default=None)

    def update(self, name: str, change: Change) -> None:
        """Stores what ``change`` returns for the current schedule, unless that is None. It is called again if another
        process changes the schedule meanwhile."""
        while True:
            row = self._results.one(name)
            changed = change(None if row is None else _decode(row.body))
            if changed is None or self.swap(None if row is None else (row.at, row.source), changed):
                return

    def swap(self, before: Version | None, schedule: StoredSchedule) -> bool:
        """Stores a schedule if its row still has the version ``before``, and returns whether it did."""
        if schedule.next is None:
            state, at = ScheduleState.PAUSED, FOR_EVER
        elif schedule.retry_at is not None:
            state, at = ScheduleState.STALLED, schedule.retry_at
        else:
            state, at = ScheduleState.ACTIVE, schedule.next.timestamp()
        return self._results.swap_own(
            schedule.name, before, Row("", 0, state, new_id(), to_json(schedule), at), FOR_EVER
        )

    def delete(self, name: str) -> None:
        self._results.forget(name)
