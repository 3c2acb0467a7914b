"""Formats the log lines of long-running commands."""

import logging
from collections.abc import Callable
from datetime import datetime
from typing import Any

from msgspec import Struct

from .printable import json_line, safe_record


class LogStyle(Struct, frozen=True, array_like=True):
    """The format of a log: one JSON object per line, or text whose time has the ``strftime`` format ``clock``."""

    as_json: bool = False
    clock: str = "%Y-%m-%d %H:%M:%S"


class LineFormatter(logging.Formatter):
    """Formats a record as ``12:00:01 warning invites 01J… attempt 2 failed …``, or as JSON. ``describe`` returns a
    record's text and its extra JSON fields. ``to_local_time`` converts a timestamp to local time. The further lines
    of a message and its traceback are indented."""

    def __init__(
        self,
        style: LogStyle,
        describe: Callable[[logging.LogRecord], tuple[str, dict[str, Any]]],
        to_local_time: Callable[[float], datetime] = datetime.fromtimestamp,
    ) -> None:
        super().__init__()
        self.style = style
        self._describe = describe
        self._to_local_time = to_local_time

    def format(self, record: logging.LogRecord) -> str:
        text, fields = self._describe(record)
        details = {}
        exception = record.exc_text
        if record.exc_info and not exception:
            exception = self.formatException(record.exc_info)
        if exception:
            details["exception"] = exception
        if record.stack_info:
            details["stack"] = record.stack_info
        level = record.levelname.lower()
        if self.style.as_json:
            return json_line({"time": round(record.created, 3), "level": level, "message": text, **fields, **details})
        time = self._to_local_time(record.created).strftime(self.style.clock)
        lines = [f"{time} {level} {text}", *details.values()]
        return safe_record("\n".join(lines))


class EscapingFormatter(logging.Formatter):
    """Escapes and indents what another formatter returns, so that a user's text cannot forge a record."""

    def __init__(self, formatter: logging.Formatter) -> None:
        super().__init__()
        self._formatter = formatter

    def format(self, record: logging.LogRecord) -> str:
        return safe_record(self._formatter.format(record))
