"""Finds valid schedules that probably do not mean what their author intended."""

import re
from datetime import UTC, datetime
from typing import Final

from msgspec import Struct

from .cron_forms import WEEKDAYS
from .schedule_times import ScheduleTimes, zone

WEEK: Final = 7 * 86_400
_NUMBERS: Final = re.compile(r"[0-9]+(?:[,-][0-9]+)*")


class Doubt(Struct, frozen=True):
    """``what`` says what a schedule means, with its next times. ``advice`` has the unambiguous spellings."""

    what: str
    advice: str

    def __str__(self) -> str:
        return f"{self.what}. {self.advice}."


def find_doubt(schedule: ScheduleTimes) -> Doubt | None:
    """Returns why a schedule is easily misread, or None. Each doubt names a spelling that has the same times and
    raises no doubt."""
    if not schedule.cron:
        if schedule.seconds != WEEK:
            return None
        return Doubt(
            f"An interval of 7 days is due on Thursdays at 00:00 UTC, whenever it was started: "
            f"{_describe_next_times(schedule)}",
            'Name the day with a cron expression, such as "0 0 * * mon", or "0 0 * * thu" in UTC to keep these times',
        )
    fields = schedule.cron.split()
    if len(fields) != 6:
        return None
    given = " ".join(fields)
    second, minute, hour, *_, weekday = fields
    if hour == "*" and "?" not in fields and _NUMBERS.fullmatch(second) and _could_be_hours(minute):
        shorter = " ".join(fields[:5])
        same = " ".join(fields[1:] if second == "0" else [second, minute, "0-23", *fields[3:]])
        return Doubt(
            f'"{given}" has six fields, so it begins with the second and runs every hour: {_describe_next_times(schedule)}',
            f'If it should begin with minute and hour, write "{shorter}". To keep these times, write "{same}"',
        )
    if "?" in fields and re.search(r"(?<![#/])[1-7]", weekday):
        ours, theirs = (
            " ".join([*fields[:5], _name_weekdays(weekday, sunday)]).replace("?", "*") for sunday in (0, 1)
        )
        return Doubt(
            f'In "{given}" weekday 1 is Monday, although it is Sunday in Quartz: {_describe_next_times(schedule)}',
            f'If it comes from Quartz, write "{theirs}". To keep these times, write "{ours}"',
        )
    return None


def _could_be_hours(field: str) -> bool:
    return bool(_NUMBERS.fullmatch(field)) and max(map(int, re.split("[,-]", field))) < 24


def _name_weekdays(weekday: str, sunday: int) -> str:
    """Replaces the numbers of weekdays by names, if Sunday has the number ``sunday``. ``L`` needs a number."""

    def name(found: re.Match[str]) -> str:
        day = (int(found[1]) - sunday) % 7
        return f"{day}L" if found[2] else WEEKDAYS[day][:3]

    return re.sub(r"(?<![#/0-9])0*([0-7])([lL]?)", name, weekday)


def _describe_next_times(schedule: ScheduleTimes) -> str:
    times = [schedule.after(datetime.now(UTC))]
    while len(times) < 3:
        times.append(schedule.after(times[-1]))
    local = (time.astimezone(zone(schedule.timezone)) for time in times)
    return f"next on {', '.join(f'{time:%a %Y-%m-%d %H:%M:%S}' for time in local)} {schedule.timezone}"
