"""Reads and changes the stored schedules."""

import math
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Final

import msgspec
from msgspec.structs import replace

from postroom.base.wire.codec import to_json
from postroom.base.wire.tenants import MARK, Tenant, split_id, tenants_range
from postroom.extend import broker, current
from postroom.extensions.results.schedule_rows import FOR_EVER, ScheduleRows, ScheduleState, VersionedRow
from postroom.extensions.tenant_ids import MAX_READ, refuse_tenants_ids

from .changes import Marks, ScheduleEvent, StoredSchedule, marks_after, schedule_after

PAGE_SIZE: Final = 1000
MAX_PENDING: Final = 100_000
"""For so many schedules, ``scan`` considers the changes that are not applied yet."""

Version = str
"""The version of a row, which a write compares."""
Change = Callable[[StoredSchedule | None], StoredSchedule | None]

decode_event: Final = msgspec.json.Decoder(ScheduleEvent).decode
_decode: Final = msgspec.json.Decoder(StoredSchedule).decode
_decode_marks: Final = msgspec.json.Decoder(Marks).decode


class ScheduleStore:
    """The stored schedules. Its methods raise BrokerError, and Unsupported if there is no table.

    The application's transaction only inserts a pending change. The next read or change of that schedule applies
    it first."""

    def __init__(self) -> None:
        self._rows = ScheduleRows(broker())

    def get(self, name: str) -> StoredSchedule | None:
        self._apply_pending(name)
        return _schedule_in(self._rows.get(name))

    def find(self, name: str, tenant: Tenant) -> StoredSchedule | None:
        """Returns the schedule that a caller with this tenant means by a whole name. Raises PostroomError if the
        name belongs to a tenant whom the caller has not named."""
        schedule = self.get(name) or self._former_schedule(name)
        if schedule is None and not tenant.name:
            first, _ = tenants_range(name)
            names = [other.name for other in self.page(first, limit=MAX_READ)]
            refuse_tenants_ids(f"the schedule {split_id(name)[0]!r}", name, names, tenant)
        return schedule

    def of_tenant(self, tenant: Tenant, prefix: str) -> list[StoredSchedule]:
        """Returns a tenant's schedules whose names begin with ``prefix``, and those whose tenant is unknown, in the
        order of the names that the tenant has chosen."""
        schedules = {}
        for schedule in self.page(prefix, suffix=MARK + tenant.label):
            chosen_name, label = split_id(schedule.name)
            is_former = not label and schedule.tenant is None
            if (label == tenant.label or is_former) and chosen_name.startswith(prefix):
                schedules[chosen_name] = schedule
        return [schedules[name] for name in sorted(schedules)]

    def page(
        self, prefix: str = "", after: str = "", limit: int | None = None, suffix: str = ""
    ) -> list[StoredSchedule]:
        """Returns the schedules whose names begin with ``prefix`` and follow ``after``, ordered by name. With a
        tenant's ``suffix``, it leaves out most of those of other tenants."""
        self._apply_all_pending(prefix)
        schedules: list[StoredSchedule] = []
        while True:
            size = PAGE_SIZE if limit is None else min(PAGE_SIZE, limit - len(schedules))
            bodies = self._rows.page(prefix, after, size, suffix)
            schedules += map(_decode, bodies)
            if len(bodies) < size or len(schedules) == limit:
                return schedules
            after = schedules[-1].name

    def scan(self) -> Iterator[StoredSchedule]:
        """Yields every schedule as it is after its pending changes. Unlike other reads, it does not store them."""
        pending_names = set(self._rows.pending_names("", MAX_PENDING))
        after = ""
        while bodies := self._rows.page("", after, PAGE_SIZE):
            schedules = [_decode(body) for body in bodies]
            yield from (schedule for schedule in schedules if schedule.name not in pending_names)
            after = schedules[-1].name
        yield from filter(None, map(self._after_pending, sorted(pending_names)))

    def _after_pending(self, name: str) -> StoredSchedule | None:
        changes = self._rows.read_pending(name)
        schedule = _schedule_in(self._rows.get(name))
        marks = _marks_in(self._rows.marks(name))
        for change in changes:
            event = decode_event(change.body)
            marks = marks_after(marks, event, change.published, exists=schedule is not None)
            now = datetime.fromtimestamp(change.published, UTC)
            schedule = schedule_after(schedule, event, change.published, marks, now)
        return schedule

    def search(self, text: str, limit: int) -> tuple[list[StoredSchedule], int]:
        """Returns the first schedules whose names contain ``text``, and how many there are in all. Stalled ones come
        first, then those that are due next, and then paused ones."""
        self._apply_all_pending("")
        schedules: list[StoredSchedule] = []
        for state in (ScheduleState.STALLED, ScheduleState.ACTIVE, ScheduleState.PAUSED):
            schedules += map(_decode, self._rows.search(state, text, limit - len(schedules)))
        return schedules, self._rows.count(text)

    def due(self, state: ScheduleState, until: float, limit: int) -> list[tuple[StoredSchedule, Version]]:
        """Returns the schedules in this state whose rows' times are the earliest, up to ``until``."""
        return [(_decode(row.body), row.version) for row in self._rows.due(state, until, limit)]

    def earliest(self, until: float) -> float | None:
        """Returns the first time up to ``until`` at which a schedule must be looked at."""
        rows = [*self._rows.due(ScheduleState.ACTIVE, until, 1), *self._rows.due(ScheduleState.STALLED, until, 1)]
        return min((row.at for row in rows), default=None)

    def update(self, name: str, change: Change) -> None:
        """Stores what ``change`` returns for the current schedule, unless that is None. It is called again if another
        process changes the schedule meanwhile."""
        while True:
            row = self._rows.get(name)
            schedule = change(_schedule_in(row))
            if schedule is None or self.swap(_version_of(row), schedule):
                return

    def swap(self, before: Version | None, schedule: StoredSchedule) -> bool:
        """Stores a schedule if its row still has the version ``before``, and returns whether it did."""
        body = to_json(schedule)
        if schedule.next is None:
            return self._rows.swap(schedule.name, before, ScheduleState.PAUSED, body, FOR_EVER)
        if schedule.retry_at is not None:
            return self._rows.swap(schedule.name, before, ScheduleState.STALLED, body, schedule.retry_at)
        return self._rows.swap(schedule.name, before, ScheduleState.ACTIVE, body, schedule.next.timestamp())

    def apply(self, event: ScheduleEvent, published: float, is_latest: bool = False) -> None:
        """Stores a change, except for what later ones have replaced. With ``is_latest``, its caller is still waiting,
        so it follows all stored changes, even those from a machine whose clock is ahead."""
        self._apply_pending(event.name)
        self._apply(event, published, is_latest=is_latest)

    def _apply_all_pending(self, prefix: str) -> None:
        while True:
            names = self._rows.pending_names(prefix, PAGE_SIZE)
            for name in names:
                self._apply_pending(name)
            if len(names) < PAGE_SIZE:
                return

    def _apply_pending(self, name: str) -> None:
        for change in self._rows.read_pending(name):
            self._apply(decode_event(change.body), change.published, is_latest=False)
            self._rows.delete_pending(change)

    def _apply(self, event: ScheduleEvent, published: float, is_latest: bool) -> None:
        # A time that has passed while the change was waiting counts as missed.
        now = datetime.fromtimestamp(min(published, current().clock()), UTC)
        self._adopt_former_schedule(event.name, published)
        row = self._rows.get(event.name)
        made_at, marks = self._mark(event, published, is_latest=is_latest, exists=row is not None)
        while True:
            is_written = self._write(event.name, row, schedule_after(_schedule_in(row), event, made_at, marks, now))
            # The row is read before the marks. So a change that the marks lack makes the next write fail, unless it
            # is a deletion that found no row. That one shows in the marks afterwards.
            row = self._rows.get(event.name)
            newest_marks = _marks_in(self._rows.marks(event.name))
            if is_written and newest_marks == marks:
                return
            marks = newest_marks

    def _former_schedule(self, name: str) -> StoredSchedule | None:
        """Returns the schedule that release 0.11 has stored under a tenant's name. Its tenant is unknown, so it
        counts for all of them, as it did then."""
        chosen_name, label = split_id(name)
        schedule = self.get(chosen_name) if label else None
        return schedule if schedule is not None and schedule.tenant is None else None

    def _adopt_former_schedule(self, name: str, published: float) -> None:
        """Gives such a schedule to the first tenant that changes it, so that it does not run beside the new one."""
        schedule = self._former_schedule(name)
        if schedule is not None:
            self.swap(None, replace(schedule, name=name))
            self._apply(ScheduleEvent("delete", schedule.name), published, is_latest=True)

    def _mark(self, event: ScheduleEvent, published: float, is_latest: bool, exists: bool) -> tuple[float, Marks]:
        """Records a change in the marks of its name. Returns the time that it has there, and the marks."""
        while True:
            row = self._rows.marks(event.name)
            before = _marks_in(row)
            made_at = published
            if is_latest:
                made_at = max(published, math.nextafter(max(before.defined_at, before.paused_at), math.inf))
            after = marks_after(before, event, made_at, exists=exists)
            if after == before or self._rows.swap_marks(event.name, _version_of(row), to_json(after)):
                return made_at, after

    def _write(self, name: str, row: VersionedRow | None, schedule: StoredSchedule | None) -> bool:
        """Replaces or deletes a row unless it has changed, and returns whether it did."""
        if schedule is not None:
            return self.swap(_version_of(row), schedule)
        return row is None or self._rows.delete(name, row.version)


def _schedule_in(row: VersionedRow | None) -> StoredSchedule | None:
    return None if row is None else _decode(row.body)


def _marks_in(row: VersionedRow | None) -> Marks:
    return Marks() if row is None else _decode_marks(row.body)


def _version_of(row: VersionedRow | None) -> Version | None:
    return None if row is None else row.version
