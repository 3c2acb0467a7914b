"""Finds the line of the application that makes a query.

Async code makes its queries through ``sync_to_async``, on a thread whose stack lacks that line. It is then in the
coroutines that await the call, and only the locals of asgiref's frames say which these are."""

import asyncio
import gc
import sys
import sysconfig
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from traceback import walk_stack
from types import AsyncGeneratorType, CoroutineType, FrameType
from typing import Any

from asgiref.sync import SyncToAsync

from .collect import MeasuredQuery

_REQUEST_HANDLERS = "/django/core/handlers/"  # Their callers are not responsible for a query.
_CALL_ID = "task_context"
"""The local variable that is the same object in the awaiting frame of a call and in its frame on the thread."""


def record_calling_line(query: MeasuredQuery) -> None:
    """Sets ``query.line`` to the innermost line of the application, such as ``shop/views.py:7 in orders``. It stays
    empty if Django or a library makes the query without being called by the application."""
    threaded_call = None
    for frame, _ in walk_stack(sys._getframe()):
        if _REQUEST_HANDLERS in frame.f_code.co_filename:
            break
        if line := _application_line(frame):
            query.line = line
            break
        if threaded_call is None and frame.f_code.co_qualname == "SyncToAsync.thread_handler":
            threaded_call = frame.f_locals
    if threaded_call is not None and "loop" in threaded_call and _CALL_ID in threaded_call:
        # The caller may still be running. When the loop gets to this, it is suspended, and has no result yet.
        with suppress(RuntimeError):  # The loop is closed.
            threaded_call["loop"].call_soon_threadsafe(_record_awaiting_line, query, threaded_call[_CALL_ID])


def _record_awaiting_line(query: MeasuredQuery, call_id: object) -> None:
    """Sets ``query.line`` to the innermost line of the application that awaits a call of ``sync_to_async``."""
    for task in asyncio.all_tasks():
        if line := _line_that_awaits(task, call_id):
            query.line = line
            return


def _line_that_awaits(task: asyncio.Task[Any], call_id: object) -> str:
    """Follows what the task awaits, and returns the application's last line on the way to the call, or ""."""
    pending: list[tuple[Any, str]] = [(task, "")]
    visited_ids = set()  # Tasks may await each other.
    while pending:
        awaitable, line = pending.pop()
        if id(awaitable) in visited_ids:
            continue
        visited_ids.add(id(awaitable))
        frame = getattr(awaitable, "cr_frame", None) or getattr(awaitable, "ag_frame", None)
        if frame is not None:
            if frame.f_code is SyncToAsync.__call__.__code__ and frame.f_locals.get(_CALL_ID) is call_id:
                return line
            if _REQUEST_HANDLERS in frame.f_code.co_filename:
                line = ""
            elif inner_line := _application_line(frame):
                line = inner_line
        pending += [(inner, line) for inner in _awaited_by(awaitable)]
    return ""


def _awaited_by(awaitable: Any) -> list[Any]:
    if isinstance(awaitable, CoroutineType):
        return [awaitable.cr_await]
    if isinstance(awaitable, AsyncGeneratorType):
        return [awaitable.ag_await]
    if isinstance(awaitable, asyncio.Task):
        return [awaitable.get_coro()]
    if isinstance(awaitable, asyncio.Future):
        return list(getattr(awaitable, "_children", ()))  # those of ``gather``
    # The iterators behind ``async for`` and ``await future`` have no attribute for what they wrap.
    referents = gc.get_referents(awaitable)
    return [inner for inner in referents if isinstance(inner, AsyncGeneratorType | asyncio.Future)]


def _application_line(frame: FrameType) -> str:
    """Returns the frame's line as text, or "" if it belongs to a library."""
    file = _application_path(frame.f_code.co_filename)
    if not file:
        return ""
    function = frame.f_code.co_qualname.partition(".<locals>")[0]  # not that of a comprehension in it
    return f"{file}:{frame.f_lineno} in {function}"


# The prefixes of files that are not the application's: Python, Postroom, and generated code such as "<string>".
_LIBRARIES = tuple(
    {sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib"), str(Path(__file__).parents[2]), "<"}
)


@lru_cache(10_000)
def _application_path(file: str) -> str:
    """Returns a source file's path relative to ``sys.path``, or "" if it belongs to a library."""
    if file.startswith(_LIBRARIES) or "/site-packages/" in file or "/dist-packages/" in file:
        return ""
    folders = [folder for folder in sys.path if folder and file.startswith(f"{folder}/")]
    return file[len(max(folders, key=len)) + 1 :] if folders else file
