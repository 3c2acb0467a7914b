"""Numbers, times and payloads as people read them in commands, checks and the dashboard. Text from payloads and
headers is made safe for a terminal."""

import time
from collections.abc import Sequence
from typing import Any

import msgspec

from .text.printable import safe, safe_lines
from .wire.codec import BadBody, parse
from .wire.encryption import masked_json
from .wire.event import Progress
from .wire.hidden_arguments import without_hidden_arguments
from .wire.message import Message

UNKNOWN = "–"  # noqa: RUF001 - a dash, not a minus
NAMES_SHOWN = 3


def first_line(text: str) -> str:
    """Returns the first line that is not empty, with unprintable characters escaped."""
    for line in text.splitlines():
        if line.strip():
            return safe(line.strip())
    return ""


def prefix_with_name(name: str, text: str) -> str:
    """Puts an event's name before a text about it, if it has a name."""
    return f"{safe(name)}: {text}" if name else text


def with_name(event_id: str, name: str) -> str:
    """Returns an event's id, followed by its name if it has one."""
    return safe(f"{event_id} ({name})" if name else event_id)


def pluralize(number: int, noun: str = "job") -> str:
    """Returns a number with its noun: ``1 job``, ``1,204 jobs``."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


def count_with_verb(number: int, noun: str = "job") -> str:
    """Returns the beginning of a sentence: ``1 job is``, ``1,204 jobs are``."""
    verb = "is" if number == 1 else "are"
    return f"{pluralize(number, noun)} {verb}"


def format_names(names: Sequence[str], limit: int = NAMES_SHOWN) -> str:
    """Returns the first few names, and how many are left out: ``a, b, c and 297 more``."""
    text = ", ".join(names[:limit])
    if len(names) > limit:
        text += f" and {len(names) - limit:,} more"
    return text


def format_count(number: int | None) -> str:
    return UNKNOWN if number is None else f"{number:,}"


def format_megabytes(size: float | None) -> str:
    return UNKNOWN if size is None else f"{size / 1e6:,.0f} MB"


def format_rate(rate: float | None) -> str:
    """Formats a rate: ``0.4/s``, ``1,204/s``."""
    if rate is None:
        return UNKNOWN
    return f"{rate:.1f}/s" if 0 < rate < 10 else f"{rate:,.0f}/s"


def format_duration(seconds: float | None) -> str:
    """Formats a duration in its two largest units: ``40 ms``, ``12 s``, ``3 min 5 s``, ``2 d 4 h``."""
    if seconds is None:
        return UNKNOWN
    if seconds < 1:
        return f"{1000 * max(seconds, 0):.0f} ms"
    remainder = int(seconds)
    parts = []
    for unit, unit_seconds in (("d", 86400), ("h", 3600), ("min", 60), ("s", 1)):
        if remainder >= unit_seconds:
            parts.append(f"{remainder // unit_seconds} {unit}")
            remainder %= unit_seconds
        elif parts:
            break
    return " ".join(parts[:2])


def describe_duration(seconds: float) -> str:
    """Returns a rounded duration for use in a sentence: ``90 seconds``, ``14 minutes``, ``3 hours``. Tables use
    ``format_duration``."""
    if seconds < 1:
        return format_duration(seconds)
    if seconds < 9.95 and round(seconds, 1) % 1:
        return f"{seconds:.1f} seconds"
    for unit, unit_seconds in (("day", 86400), ("hour", 3600), ("minute", 60)):
        if round(seconds) >= 2 * unit_seconds or round(seconds) == unit_seconds:
            return pluralize(round(seconds / unit_seconds), unit)
    return pluralize(round(seconds), "second")


def format_precise_duration(seconds: float | None) -> str:
    """Formats a duration as ``format_duration`` does, but keeps a decimal below 10 ms and below 10 s."""
    # The bounds are the values that round to 10 ms, 1 s and 10 s.
    if seconds is not None and 0 < seconds < 0.00995:
        return f"{seconds * 1000:.1f} ms".replace(".0 ", " ")
    if seconds is not None and 0.9995 <= seconds < 9.95:
        return f"{seconds:.1f} s".replace(".0 ", " ")
    return format_duration(seconds)


def format_progress(progress: Progress | None) -> str:
    """Formats a handler's progress, as in ``3 of 10: page 3``. Returns ``UNKNOWN`` if there is none."""
    if progress is None:
        return UNKNOWN
    parts = []
    if progress.done is not None:
        count = _format_number(progress.done)
        if progress.total is not None:
            count += f" of {_format_number(progress.total)}"
        if progress.failed:
            count += f", {progress.failed:,} failed"
        parts.append(count)
    if text := first_line(progress.text):
        parts.append(text)
    return ": ".join(parts) or UNKNOWN


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if value % 1 == 0 else f"{value:,.2f}"


def format_time(seconds: float | None, zone: bool = False) -> str:
    """Formats seconds since the epoch as local time, with the time zone's name if ``zone`` is true. Returns
    ``UNKNOWN`` for None or a value out of range."""
    if seconds is None:
        return UNKNOWN
    time_format = "%Y-%m-%d %H:%M:%S"
    if zone:
        time_format += " %Z"
    try:
        return time.strftime(time_format, time.localtime(seconds))
    except OverflowError, ValueError, OSError:  # another program may have written any number
        return UNKNOWN


def format_payload(body: bytes, indent: int = -1) -> str:
    """Formats a body as JSON, by default in one line. A body that is not JSON is shown as text."""
    try:
        parse(body)
    except BadBody:
        return safe(body.decode("utf-8", "backslashreplace"))
    return safe_lines(msgspec.json.format(masked_json(body), indent=indent).decode())


def payload_fields(message: Message) -> dict[str, Any]:
    """Returns a body's fields for JSON output: ``payload``, or ``body`` in base64 if it is not JSON."""
    try:
        parse(message.body)
    except BadBody:
        return {"payload": None, "body": message.body}
    return {"payload": msgspec.Raw(msgspec.json.format(without_hidden_arguments(message.body), indent=-1))}


def truncate(text: str, width: int | None) -> str:
    """Truncates the text to ``width`` characters, the last of which is then an ellipsis. None means no limit."""
    if width is None or len(text) <= width:
        return text
    return text[: max(width - 1, 0)] + "…"
