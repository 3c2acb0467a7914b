"""Finds valid schedules that probably do not mean what their author intended."""

import re
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import Final

from msgspec import Struct

from .cron_forms import WEEKDAYS
from .schedule_times import ScheduleTimes, zone

WEEK: Final = 7 * 86_400
_NUMBERS: Final = re.compile(r"[0-9]+(?:[,-][0-9]+)*")


class Doubt(Struct, frozen=True):
    """A warning about a schedule that is easily misread.

    Attributes:
        what: What the schedule means, with its next times.
        advice: How to write it unambiguously.
    """

    what: str
    advice: str

    def __str__(self) -> str:
        return f"{self.what}. {self.advice}."


def find_doubt(schedule: ScheduleTimes) -> Doubt | None:
    """Returns why a schedule is easily misread, or None. Each doubt names a spelling that has the same times and
    raises no doubt."""
    if not schedule.cron:
        return _check_weekly_interval(schedule)
    fields = schedule.cron.split()
    if len(fields) != 6:
        return None
    if "?" in fields:
        return _check_quartz_weekday(schedule, fields)
    return _check_leading_second(schedule, fields)


def find_missing_zone(schedule: ScheduleTimes, project_zone: str) -> Doubt | None:
    """Returns a doubt if a schedule names no time zone, and would have other times in the project's zone."""
    if not schedule.has_default_zone or not _depends_on_zone(schedule.cron, project_zone):
        return None
    return Doubt(
        f'cron("{schedule.cron}") names no time zone, so it runs in UTC, although TIME_ZONE is "{project_zone}"',
        f'Give it timezone="{project_zone}", or timezone="UTC" to keep its times',
    )


def _depends_on_zone(expression: str, name: str) -> bool:
    now, timezone = datetime.now(UTC), zone(name)
    moments = (now + timedelta(weeks=week) for week in range(53))
    offsets = {offset for moment in moments if (offset := moment.astimezone(timezone).utcoffset())}
    if not offsets:
        return False
    minute, hour, *date_fields = expression.split()[-5:]
    if any(field not in ("*", "?") for field in date_fields):
        return True
    daily = ScheduleTimes(cron=f"{minute} {hour} * * *")
    times = list(takewhile(lambda time: time <= now + timedelta(days=1), daily.times_after(now)))
    return any({(time + offset).time() for time in times} != {time.time() for time in times} for offset in offsets)


def _check_weekly_interval(schedule: ScheduleTimes) -> Doubt | None:
    if schedule.seconds != WEEK:
        return None
    next_times = _describe_next_times(schedule)
    return Doubt(
        f"An interval of 7 days is due on Thursdays at 00:00 UTC, whenever it was started: {next_times}",
        'Name the day with a cron expression, such as "0 0 * * mon", or "0 0 * * thu" in UTC to keep these times',
    )


def _check_quartz_weekday(schedule: ScheduleTimes, fields: list[str]) -> Doubt | None:
    """Returns a doubt if an expression in the style of Quartz has a weekday's number, which differs there."""
    *other_fields, weekday = fields
    if not re.search(r"(?<![#/])[1-7]", weekday):
        return None

    def rewrite(sunday: int) -> str:
        return " ".join([*other_fields, _name_weekdays(weekday, sunday)]).replace("?", "*")

    expression = " ".join(fields)
    return Doubt(
        f'In "{expression}" weekday 1 is Monday, although it is Sunday in Quartz: {_describe_next_times(schedule)}',
        f'If it comes from Quartz, write "{rewrite(sunday=1)}". To keep these times, write "{rewrite(sunday=0)}"',
    )


def _check_leading_second(schedule: ScheduleTimes, fields: list[str]) -> Doubt | None:
    """Returns a doubt if the second and the minute look as if they were meant as a minute and an hour."""
    second, minute, hour, *date_fields = fields
    if hour != "*" or not _NUMBERS.fullmatch(second) or not _could_be_hours(minute):
        return None
    expression = " ".join(fields)
    correction = " ".join(fields[:-1])
    if second == "0":
        equivalent = " ".join([minute, hour, *date_fields])
    else:
        equivalent = " ".join([second, minute, "0-23", *date_fields])
    next_times = _describe_next_times(schedule)
    return Doubt(
        f'"{expression}" has six fields, so it begins with the second and runs every hour: {next_times}',
        f'If it should begin with minute and hour, write "{correction}". To keep these times, write "{equivalent}"',
    )


def _could_be_hours(field: str) -> bool:
    if not _NUMBERS.fullmatch(field):
        return False
    return all(int(number) < 24 for number in re.split("[,-]", field))


def _name_weekdays(weekday: str, sunday: int) -> str:
    """Replaces the numbers of weekdays by names, if Sunday has the number ``sunday``. ``L`` needs a number."""

    def replace(match: re.Match[str]) -> str:
        day = (int(match["number"]) - sunday) % 7
        if match["last"]:
            return f"{day}L"
        return WEEKDAYS[day][:3]

    return re.sub(r"(?<![#/0-9])0*(?P<number>[0-7])(?P<last>[lL]?)", replace, weekday)


def _describe_next_times(schedule: ScheduleTimes) -> str:
    timezone = zone(schedule.timezone)
    times = schedule.upcoming(datetime.now(UTC), count=3)
    texts = [f"{time.astimezone(timezone):%a %Y-%m-%d %H:%M:%S}" for time in times]
    return f"next on {', '.join(texts)} {schedule.timezone}"
