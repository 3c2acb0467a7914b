"""Rewrites the forms of cron expressions that people paste, such as ``@daily`` or ``sat-sun``, for cronsim."""

import re
from typing import Final, NamedTuple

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
_FULL_NAME: Final = re.compile("|".join(WEEKDAYS + _MONTHS), re.IGNORECASE)
_RANGE: Final = re.compile(r"([0-9]{1,2}|[a-z]{3})-([0-9]{1,2}|[a-z]{3})(?:/([1-9][0-9]?))?", re.IGNORECASE)


class _CronField(NamedTuple):
    """The ``values`` that a field of an expression can have, and their abbreviated ``names``, if they have any."""

    values: range
    names: tuple[str, ...] = ()

    def parse(self, text: str) -> int | None:
        """Returns the value of a number or a name, or None if the name is unknown."""
        if text.isdigit():
            return int(text)
        if text.lower() in self.names:
            return self.values[self.names.index(text.lower())]
        return None

    def format(self, value: int) -> str:
        if self.names:
            return self.names[self.values.index(value)]
        return str(value)


_SECOND: Final = _CronField(range(60))
_MINUTE: Final = _CronField(range(60))
_HOUR: Final = _CronField(range(24))
_DAY: Final = _CronField(range(1, 32))
_MONTH: Final = _CronField(range(1, 13), tuple(name[:3] for name in _MONTHS))
_WEEKDAY: Final = _CronField(range(7), tuple(name[:3] for name in WEEKDAYS))
_FIELDS: Final = (_SECOND, _MINUTE, _HOUR, _DAY, _MONTH, _WEEKDAY)


def normalize_cron(expression: str) -> str:
    """Returns an equivalent expression for cronsim, which checks the rest. Raises DeclarationError.

    An expression that cronsim accepts is returned unchanged, with its white space: consumers recognise a running
    schedule by this text. A ``?`` stays, and ``after`` in ``schedule_times`` reads it as ``*``."""
    nickname = expression.strip().lower()
    if nickname.startswith("@"):
        if nickname not in _NICKNAMES:
            raise DeclarationError(
                f'cron({expression!r}): write one of {", ".join(_NICKNAMES)}, or an interval such as every="5m"'
            )
        return _NICKNAMES[nickname]

    texts = _split_fields(expression)
    fields = _FIELDS[-len(texts) :]  # The second is optional.
    normalized_texts = []
    for field, text in zip(fields, texts, strict=True):
        is_any_day = text == "?" and field in (_DAY, _WEEKDAY)
        if "?" in text and not is_any_day:
            raise DeclarationError(
                f"cron({expression!r}): ? can only stand for the day or the weekday. Six fields begin with the"
                " second: if the last one is the year, leave it out"
            )
        terms = [_expand_wrapping_range(term, field) for term in text.split(",")]
        normalized_texts.append(",".join(terms))
    if normalized_texts == expression.split():
        return expression
    return " ".join(normalized_texts)


def _split_fields(expression: str) -> list[str]:
    """Returns the five or six fields of an expression, with all names abbreviated. Raises DeclarationError."""
    if match := re.match(r"\s*(?:CRON_)?TZ=(\S+)\s+(.*)", expression):
        timezone, times = match.groups()
        raise DeclarationError(f"cron({expression!r}): write cron({times!r}, timezone={timezone!r})")
    if comment_or_command := re.search(r"(?<=\s)[#/].*", expression):
        raise DeclarationError(f"cron({expression!r}): give only the times, without {comment_or_command[0]!r}")
    text = _FULL_NAME.sub(lambda name: name[0][:3], expression)
    text = ",".join(part.strip() for part in text.split(","))  # A space beside a comma separates no fields.
    texts = text.split()
    if len(texts) not in (5, 6):
        hint = "; a year cannot be given" if len(texts) > 6 else ""
        raise DeclarationError(
            f"cron({expression!r}): Wrong number of fields{hint}; write minute, hour, day, month and weekday, such as"
            ' "0 7 * * mon"'
        )
    return texts


def _expand_wrapping_range(term: str, field: _CronField) -> str:
    """Returns a range that wraps around, such as ``fri-mon`` or ``22-2``, as a list. Other terms are unchanged."""
    match = _RANGE.fullmatch(term)
    if match is None:
        return term
    start = field.parse(match[1])
    end = field.parse(match[2])
    step = int(match[3] or 1)
    if start is None or end is None or start <= end:
        return term
    if field is _WEEKDAY and start == 7:  # Sunday is both 0 and 7.
        start = 0
    if start not in field.values or end not in field.values:
        return term
    cycle = [*range(start, field.values.stop), *range(field.values.start, start)]
    values = cycle[: cycle.index(end) + 1 : step]
    return ",".join(field.format(value) for value in values)
