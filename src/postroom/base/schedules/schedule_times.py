"""When periodic events are due: ``every="5m"``, or ``every=cron("0 7 * * mon", timezone="Europe/Berlin")``.

In an expression, a step starts again in each hour, so ``*/45`` means the minutes 0 and 45. ``?`` means ``*``, ``LW``
is the month's last working day, and a range may wrap around. Where clocks change by half an hour, as on Lord Howe
Island, an hourly schedule can skip a run.

An event that has not started ``MISSED_AFTER`` its time is dropped once a later one is due. That does not apply with
``missed="all"``, to batch handlers and flows, or to retries, redeliveries, requeued dead letters and the events of
``schedule run``.
"""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache
from itertools import islice, pairwise, takewhile
from typing import Final, Literal
lazy from zoneinfo import ZoneInfo, available_timezones

from msgspec import Struct, structs
lazy from cronsim import CronSim, CronSimError

from postroom.base.system.durations import UNIT_SECONDS, Duration, in_seconds
from postroom.errors import DeclarationError

lazy from .cron_forms import normalize_cron

Missed = Literal["latest", "all", "none"]

MIN_INTERVAL: Final = 0.1
MAX_INTERVAL: Final = 366 * 86_400
MAX_CRON_LENGTH: Final = 1000
MAX_ZONE_LENGTH: Final = 64
MAX_COMPARED_TIMES: Final = 500
"""Among how many of an expression's times the shortest gap is looked for."""
MAX_MISSED: Final = 1000
MISSED_AFTER: Final = 10.0
"""Seconds after which an event that has not started counts as missed."""

_PRINTED_CRON: Final = re.compile(
    r"(@\w+|\S+(?:\s+\S+){4,5})\s+([A-Za-z][\w/+-]*)(?:, only on weekday ([0-6](?:,[0-6])*))?"
)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_HOUR_INDEX: Final = 2  # in an expression of six fields


class Tick(Struct, frozen=True):
    """The payload that a schedule gives to a function of ``assign_queue``.

    Attributes:
        due: The time for which it was scheduled, in UTC.
    """

    due: datetime


class ScheduleTimes(Struct, frozen=True):
    """The times at which a schedule is due, given by an interval or by a cron expression.

    Attributes:
        seconds: The interval, or 0. Its multiples count from midnight UTC of 1970-01-01.
        cron: The expression, or an empty string.
        timezone: The name of the expression's time zone.
        missed: Which of the overdue times still get an event.
        weekdays: If given, only times on these days count, where Sunday is 0. The expression cannot say that,
            because it matches the day of the month *or* the weekday.
        has_default_zone: Whether ``cron`` was given no time zone.
    """

    seconds: float = 0.0
    cron: str = ""
    timezone: str = "UTC"
    missed: Missed = "latest"
    weekdays: tuple[int, ...] = ()
    has_default_zone: bool = False

    def __str__(self) -> str:
        if self.weekdays:
            return f"{self.cron} {self.timezone}, only on weekday {','.join(map(str, self.weekdays))}"
        if self.cron:
            return f"{self.cron} {self.timezone}"
        whole_units = (unit for unit in ("d", "h", "m") if self.seconds % UNIT_SECONDS[unit] == 0)
        unit = next(whole_units, "s")
        return f"every {self.seconds / UNIT_SECONDS[unit]:.15g}{unit}"

    def after(self, moment: datetime) -> datetime:
        """Returns the first scheduled time after ``moment``, or raises StopIteration. When clocks change, a skipped
        time is due right after the gap, and a repeated time is due once, as in Debian's cron."""
        if not self.cron:
            interval = timedelta(seconds=self.seconds)
            elapsed_intervals = (moment - _EPOCH) // interval
            return _EPOCH + (elapsed_intervals + 1) * interval
        local_times = _cron_times(self.cron.replace("?", "*"), moment.astimezone(UTC), zone(self.timezone))
        if self.weekdays:
            local_times = (time for time in local_times if time.isoweekday() % 7 in self.weekdays)
        times = (time.astimezone(UTC) for time in local_times)
        # Within an hour that exists twice, CronSim also names times of the first one.
        return next(time for time in times if time > moment)

    def due(self, since: datetime, now: datetime) -> list[datetime]:
        """Returns the times after ``since``, up to ``now``, for which to publish an event. ``missed`` decides which
        of the overdue times are included."""
        needed_count = MAX_MISSED if self.missed == "all" else 1
        window = timedelta(minutes=1)
        while True:  # in growing windows back from now, to avoid listing every time of a long outage
            start = max(since, now - window)
            times = list(takewhile(lambda time: time <= now, self.times_after(start)))
            if len(times) >= needed_count or start == since:
                break
            window *= 4
        if self.missed == "all":
            return times[-MAX_MISSED:]
        recent_times = [time for time in times if (now - time).total_seconds() <= MISSED_AFTER]
        if recent_times or self.missed == "none":
            return recent_times
        return times[-1:]

    def has_replaced(self, due: datetime, now: datetime) -> bool:
        """Returns whether ``due`` is a time of this schedule that is more than ``MISSED_AFTER`` overdue, and the next
        time has come too."""
        if (now - due).total_seconds() <= MISSED_AFTER:
            return False
        is_scheduled_time = self.after(due - timedelta(microseconds=1)) == due
        return is_scheduled_time and self.after(due) <= now

    def upcoming(self, moment: datetime, count: int) -> list[datetime]:
        """Returns the first ``count`` times after ``moment``."""
        return list(islice(self.times_after(moment), count))

    def has_gap_below(self, seconds: float, now: datetime) -> bool:
        """Returns whether two of the next times are less than ``seconds`` apart. A change of the clocks does not
        count, so a daily schedule always has a gap of a day."""
        if not self.cron:
            return self.seconds < seconds
        times_of_day = self.cron.split()[:-3]
        daily_schedule = ScheduleTimes(cron=" ".join([*times_of_day, "* * *"]))
        if not daily_schedule._has_gap_before(now + timedelta(days=2), seconds, now):
            return False  # Leaving out days only widens the gaps.
        horizon = now + timedelta(days=9 * 366)  # It includes two leap days.
        return structs.replace(self, timezone="UTC")._has_gap_before(horizon, seconds, now)

    def _has_gap_before(self, horizon: datetime, seconds: float, now: datetime) -> bool:
        times = islice(self.times_after(now), MAX_COMPARED_TIMES)
        pairs = pairwise(takewhile(lambda time: time < horizon, times))
        return any((later - earlier).total_seconds() < seconds for earlier, later in pairs)

    def times_after(self, moment: datetime) -> Iterator[datetime]:
        while True:
            moment = self.after(moment)
            yield moment


def _cron_times(expression: str, start: datetime, timezone: tzinfo) -> Iterator[datetime]:
    """Yields the local times of an expression from ``start`` on, which is in UTC.

    CronSim adjusts only five fields to a change of the clocks, so the seconds are matched separately. An expression
    for every hour needs no adjustment. That includes ``0-23``, which ``doubt`` recommends in place of ``*``."""
    fields = expression.split()
    has_seconds = len(fields) == 6
    if not has_seconds or fields[_HOUR_INDEX] in ("*", "0-23"):
        yield from CronSim(expression, start.astimezone(timezone))
        return
    seconds, *other_fields = fields
    for local_minute in CronSim(" ".join(other_fields), (start - timedelta(minutes=1)).astimezone(timezone)):
        minute = local_minute.astimezone(UTC)
        for time in CronSim(f"{seconds} * * * * *", max(start, minute - timedelta(seconds=1))):
            if time.replace(second=0) != minute:
                break
            yield time.astimezone(timezone)


def cron(expression: str, timezone: str | tzinfo | None = None) -> ScheduleTimes:
    """Returns a schedule for the option ``every``.

    Args:
        expression: Minute, hour, day of the month, month and weekday, as in ``"0 7 * * mon"``, or a nickname such as
            ``"@daily"``. Six fields begin with the second.
        timezone: A name such as ``"Europe/Berlin"`` in any letter case, or a ``ZoneInfo``. The default is UTC. In a
            Django project with another ``TIME_ZONE``, a schedule whose times depend on the zone must name one.
    """
    if timezone is None:
        return ScheduleTimes(cron=expression, has_default_zone=True)
    return ScheduleTimes(cron=expression, timezone=str(timezone).strip())


def parse_schedule(every: Duration | ScheduleTimes, missed: Missed) -> ScheduleTimes:
    """Converts the options ``every`` and ``missed`` of ``assign_queue`` to a schedule. Raises DeclarationError."""
    if missed not in ("latest", "all", "none"):
        raise DeclarationError(f'missed={missed!r}: give "latest", "all" or "none"')
    if isinstance(every, ScheduleTimes):
        return structs.replace(_validate(every), missed=missed)
    seconds = in_seconds(every)
    if seconds is None:
        raise DeclarationError(f'every={every!r:.80}: write "30s", "5m", "2h" or "1d", or cron("0 7 * * *")')
    if not MIN_INTERVAL <= seconds <= MAX_INTERVAL:
        raise DeclarationError(f"every={every!r:.80}: give 0.1 seconds to a year")
    return ScheduleTimes(seconds=float(seconds), missed=missed)


def from_printed(text: str) -> ScheduleTimes | str:
    """Converts ``str(schedule)`` to what ``parse_schedule`` takes, and returns any other text unchanged. Raises
    DeclarationError."""
    match = _PRINTED_CRON.fullmatch(text.strip())
    if match is None:
        return text.removeprefix("every ")
    expression, timezone, weekdays = match.groups("")
    days = tuple(int(day) for day in weekdays.split(",") if day)
    return structs.replace(cron(expression, timezone), weekdays=days)


def check_timezone(name: str) -> str:
    """Returns the name of a time zone as the zone database spells it. Raises DeclarationError."""
    if len(name) > MAX_ZONE_LENGTH:
        raise DeclarationError(f"the name of a time zone has at most {MAX_ZONE_LENGTH} characters, not {len(name):,}")
    try:
        return str(zone(name))
    except KeyError, ValueError, OSError:  # ZoneInfoNotFoundError is a KeyError
        raise DeclarationError(f"there is no time zone {name!r}: write a name such as 'Europe/Berlin'") from None


def zone(name: str) -> tzinfo:
    """Returns the time zone of this name, in any letter case. UTC needs no time zone files."""
    if name.upper() == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except KeyError:
        return ZoneInfo(_zone_names()[name.lower()])


@cache
def _zone_names() -> dict[str, str]:
    """Returns the names of all time zones by their lower case. It reads many files."""
    return {name.lower(): name for name in available_timezones()}


def _validate(original: ScheduleTimes) -> ScheduleTimes:
    """Validates the schedule's expression and time zone, and returns the schedule with the expression in the standard
    form. Raises DeclarationError, also if the schedule is never due."""
    if not isinstance(original.cron, str):
        raise DeclarationError(f'cron({original.cron!r}): write a text such as "0 7 * * mon"')
    if len(original.cron) > MAX_CRON_LENGTH:
        raise DeclarationError(
            f"a cron expression has at most {MAX_CRON_LENGTH:,} characters, not "
            f"{len(original.cron):,}: use ranges such"
            ' as "9-17" and steps such as "*/5"'
        )
    schedule = original
    if not original.seconds:
        schedule = structs.replace(original, cron=normalize_cron(original.cron))
    schedule = structs.replace(schedule, timezone=check_timezone(schedule.timezone))
    try:
        schedule.after(datetime.now(UTC))
    except CronSimError as error:
        raise DeclarationError(
            f'cron({original.cron!r}): {error}; write minute, hour, day, month and weekday, such as "0 7 * * mon"'
        ) from None
    except StopIteration:
        raise DeclarationError(f"cron({original.cron!r}) never matches a date") from None
    return schedule
