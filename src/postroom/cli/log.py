"""The log of long-running commands."""

import logging
import sys
from typing import Any

from postroom.base.text.log_lines import LineFormatter, LogStyle

from .verbs import typed


def log_to_stderr(as_json: bool = False, verbose: bool = False) -> LogStyle:
    """Sends Postroom's log to stderr, and returns the style of its lines. Lines begin with the time, and also the
    date if stderr is not a terminal. ``as_json`` writes one JSON object per line. ``verbose`` logs each finished
    event."""
    style = LogStyle(as_json=as_json, clock="%H:%M:%S") if sys.stderr.isatty() else LogStyle(as_json=as_json)
    handler = logging.StreamHandler()
    handler.setFormatter(LineFormatter(style, _describe_record))
    log = logging.getLogger("postroom")
    log.handlers[:] = [handler]
    log.setLevel(logging.DEBUG if verbose else logging.INFO)
    log.propagate = False
    if logging.lastResort is not None:  # it writes the warnings of libraries, such as asyncio and aiohttp
        logging.lastResort.setFormatter(handler.formatter)
    return style


FIELDS = ("queue", "event", "attempt", "next_try")
"""The extra attributes of a log record that JSON lines include. ``next_try`` is in seconds from now."""


def _describe_record(record: logging.LogRecord) -> tuple[str, dict[str, Any]]:
    return typed(record.getMessage()), {name: getattr(record, name) for name in FIELDS if hasattr(record, name)}
