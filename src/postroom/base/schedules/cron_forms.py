"""Rewrites the forms of cron expressions that people paste, such as ``@daily`` or ``sat-sun``, for cronsim."""

import re
from typing import Final

from postroom.errors import DeclarationError

_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
WEEKDAYS: Final = "sunday monday tuesday wednesday thursday friday saturday".split()  # noqa: SIM905
_MONTHS: Final = "january february march april may june july august september october november december".split()  # noqa: SIM905
_NUMBERS: Final = {
    **{name[:3]: number for number, name in enumerate(WEEKDAYS)},
    **{name[:3]: number for number, name in enumerate(_MONTHS, 1)},
}
_FULL_NAME: Final = re.compile("|".join(WEEKDAYS + _MONTHS), re.IGNORECASE)
_RANGE: Final = re.compile(r"([0-9]{1,2}|[a-z]{3})-([0-9]{1,2}|[a-z]{3})(?:/([1-9][0-9]?))?", re.IGNORECASE)
_CYCLES: Final = (range(60), range(60), range(24), range(1, 32), range(1, 13), range(7))
"""The values of each field, from the second to the weekday."""
_NAMES: Final[tuple[list[str], ...]] = ([], [], [], [], _MONTHS, WEEKDAYS)
_DAY, _WEEKDAY = 3, 5


def normalize_cron(expression: str) -> str:
    """Returns an equivalent expression for cronsim, which checks the rest. Raises DeclarationError.

    An expression that cronsim accepts is returned unchanged, with its white space: consumers recognise a running
    schedule by this text. A ``?`` stays, and ``after`` in ``schedule_times`` reads it as ``*``."""
    word = expression.strip().lower()
    if word.startswith("@"):
        if word not in _NICKNAMES:
            raise DeclarationError(
                f'cron({expression!r}): write one of {", ".join(_NICKNAMES)}, or an interval such as every="5m"'
            )
        return _NICKNAMES[word]
    if zone := re.match(r"\s*(?:CRON_)?TZ=(\S+)\s+(.*)", expression):
        raise DeclarationError(f"cron({expression!r}): write cron({zone[2]!r}, timezone={zone[1]!r})")
    if rest := re.search(r"(?<=\s)[#/].*", expression):
        raise DeclarationError(f"cron({expression!r}): give only the times, without {rest[0]!r}")
    abbreviated = _FULL_NAME.sub(lambda name: name[0][:3], expression)
    fields = ",".join(part.strip() for part in abbreviated.split(",")).split()
    first = len(_CYCLES) - len(fields)
    if first not in (0, 1):
        year = "; a year cannot be given" if first < 0 else ""
        raise DeclarationError(
            f"cron({expression!r}): Wrong number of fields{year}; write minute, hour, day, month and weekday, such as"
            ' "0 7 * * mon"'
        )
    for place, field in enumerate(fields, first):
        if "?" in field and (field != "?" or place not in (_DAY, _WEEKDAY)):
            raise DeclarationError(
                f"cron({expression!r}): ? can only stand for the day or the weekday. Six fields begin with the"
                " second: if the last one is the year, leave it out"
            )
    fields = [
        ",".join(_expand_wrapping_range(term, place) for term in field.split(","))
        for place, field in enumerate(fields, first)
    ]
    return expression if fields == expression.split() else " ".join(fields)


def _expand_wrapping_range(term: str, place: int) -> str:
    """Returns a range that wraps around, such as ``fri-mon`` or ``22-2``, as a comma-separated list. Other terms are
    unchanged. ``place`` is the field's index, from 0 for the second to 5 for the weekday."""
    found = _RANGE.fullmatch(term)
    if found is None:
        return term
    cycle, names = list(_CYCLES[place]), [name[:3] for name in _NAMES[place]]
    start, end = (
        int(each) if each.isdigit() else _NUMBERS[each] if each in names else -1
        for each in (found[1].lower(), found[2].lower())
    )
    if start <= end:
        return term
    if place == _WEEKDAY and start == 7:  # Sunday is both 0 and 7
        start = 0
    if start not in cycle or end not in cycle:
        return term
    cycle = cycle[cycle.index(start) :] + cycle[: cycle.index(start)]
    values = cycle[: cycle.index(end) + 1 : int(found[3] or 1)]
    return ",".join(names[value - _CYCLES[place].start] if names else str(value) for value in values)
