"""Formats an exception's name, message and traceback, truncated to a limit. Reading an exception runs the
application's code, which may raise as well. The secrets of the current job are masked."""

import os
import traceback as tracebacks
from collections.abc import Callable
from functools import lru_cache
from types import TracebackType
from typing import Any, Final

from postroom.base.exception_groups import members_of, sole_cause
from postroom.base.masking import job_secrets
from postroom.base.wire import headers
from postroom.base.wire.error_info import ErrorInfo

MAX_ERROR_LENGTH: Final = 1000
MAX_NAMED_CAUSES: Final = 5
MAX_TRACEBACK_LENGTH: Final = 16_384
MAX_HANDLER_FRAMES: Final = 50
MAX_FORMATTED_FRAMES: Final = 1000

_PACKAGE_FOLDER: Final = os.path.normpath(f"{__file__}/../..")
"""The folder of the package ``postroom``."""
_AROUND_HANDLERS: Final = tuple(
    f"{_PACKAGE_FOLDER}/{part}"
    for part in ("core/executor/", "extensions/", "core/queues/middleware.py", "django/inbox.py")
)


def sentence(error: BaseException) -> str:
    """Returns the exception's name and its message, separated by a colon."""
    return str(info(error))


def info(error: BaseException) -> ErrorInfo:
    """Returns the exception's name and message, truncated to ``MAX_ERROR_LENGTH`` characters together. A group
    with one cause is described as that cause, and the message of any other group names its causes."""
    cause = sole_cause(error)
    members = members_of(cause)
    name = name_of(cause)[: MAX_ERROR_LENGTH // 2]
    limit = MAX_ERROR_LENGTH - len(name) - len(": ")
    message = text(cause) if len(members) == 1 else _list_causes(members, limit)
    return ErrorInfo(name, _truncate(message, limit))


def _list_causes(members: list[BaseException], limit: int) -> str:
    """Describes the first exception of each class, in equal shares of ``limit`` characters. They are sorted by name,
    so that the same failure reads the same whichever task has failed first."""
    first_by_name = {name_of(member): member for member in reversed(members)}
    named = sorted(first_by_name)[:MAX_NAMED_CAUSES]
    unnamed = len(first_by_name) - len(named)
    ending = f"; and {unnamed} more" if unnamed else ""
    share = (limit - len(ending)) // len(named) - len("; ")
    return "; ".join(sentence(first_by_name[name])[:share] for name in named) + ending


def name_of(error: BaseException) -> str:
    """Returns the name of the exception's class, with its module unless it is built in or Postroom's own."""
    error_class = type(error)
    module = str(error_class.__module__)
    if module == "builtins" or module.startswith("postroom."):
        return error_class.__qualname__
    return f"{module}.{error_class.__qualname__}"


def text(error: BaseException) -> str:
    """Returns the exception's message, or a placeholder if ``str`` raises."""
    try:
        return _truncate(job_secrets.masked(str(error)), MAX_ERROR_LENGTH)
    except BaseException as read_error:  # noqa: BLE001 - a __str__ of the user's may raise anything
        return f"(its text cannot be read: {type(read_error).__name__})"


def handler_traceback(error: BaseException) -> str:
    """Returns the traceback of a handler's exception, without Postroom's frames around the handler."""
    return _format_traceback(error, -MAX_HANDLER_FRAMES, lambda file: file.startswith(_AROUND_HANDLERS))


def startup_traceback(error: BaseException) -> str:
    """Returns the traceback of a failed import or start, without the frames of Postroom and the import system."""
    return _format_traceback(error, None, lambda file: file.startswith(_PACKAGE_FOLDER) or "importlib" in file)


def _format_traceback(error: BaseException, limit: int | None, is_hidden: Callable[[str], bool]) -> str:
    """Formats the traceback of an exception and of its causes, without the frames of hidden files."""
    try:
        first_entry = _skip_hidden(error.__traceback__, is_hidden)
        trace = tracebacks.TracebackException(type(error), error, first_entry, limit=limit, compact=True)
        chained_trace: tracebacks.TracebackException | None = trace
        while chained_trace is not None:
            chained_trace.stack = _Stack(frame for frame in chained_trace.stack if not is_hidden(frame.filename))
            chained_trace = chained_trace.__cause__ or chained_trace.__context__
        lines = list(trace.format())
    except BaseException as read_error:  # noqa: BLE001 - it reads the exception's attributes, which may raise anything
        frames = [
            frame for frame in tracebacks.extract_tb(error.__traceback__, limit) if not is_hidden(frame.filename)
        ]
        lines = ["Traceback (most recent call last):\n", *tracebacks.format_list(frames)]
        lines.append(f"{type(error).__name__}: (it cannot be shown: reading it raised {type(read_error).__name__})\n")
    return _truncate(job_secrets.masked("".join(lines)), MAX_TRACEBACK_LENGTH)


def _skip_hidden(entry: TracebackType | None, is_hidden: Callable[[str], bool]) -> TracebackType | None:
    """Skips the hidden frames at the start, whose source need not be read. The last frame stays, because Python looks
    there for the name that was meant."""
    while entry is not None and entry.tb_next is not None and is_hidden(entry.tb_frame.f_code.co_filename):
        entry = entry.tb_next
    return entry


class _Stack(tracebacks.StackSummary):
    """Formats each frame once. Python parses a frame's source twice to underline it, and in an outage all jobs fail
    with the same frames."""

    def format_frame_summary(self, frame_summary: tracebacks.FrameSummary, **_: Any) -> str:
        return _format_frame(_Frame(frame_summary))


class _Frame:
    """Equals another if both have the same place in the source. A ``FrameSummary`` ignores its columns for that."""

    def __init__(self, summary: tracebacks.FrameSummary) -> None:
        self.summary = summary
        self._place = *summary, summary.end_lineno, summary.colno, summary.end_colno

    def __hash__(self) -> int:
        return hash(self._place)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Frame) and self._place == other._place


@lru_cache(MAX_FORMATTED_FRAMES)
def _format_frame(frame: _Frame) -> str:
    return tracebacks.StackSummary().format_frame_summary(frame.summary)


def _truncate(text: str, limit: int) -> str:
    """Truncates a text in the middle, and escapes characters that UTF-8 cannot encode."""
    return headers.without_middle(text, limit).encode("utf-8", "backslashreplace").decode()


def describe_import_error(error: Exception) -> str:
    """Returns one line with an import error's type and message, the file and line that raised it, and its notes."""
    details = tracebacks.TracebackException.from_exception(error, lookup_lines=False)
    notes = details.__notes__ or []
    details.__notes__ = None
    summary = list(details.format_exception_only())[-1].strip()
    # Skip the frames of the import system.
    frames = [frame for frame in details.stack if "importlib" not in frame.filename]
    if isinstance(error, SyntaxError):
        summary += f" ({error.filename}, line {error.lineno})"
    elif frames:
        summary += f" ({frames[-1].filename}, line {frames[-1].lineno})"
    return ". ".join([summary, *notes])
