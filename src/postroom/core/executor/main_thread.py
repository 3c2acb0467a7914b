"""Recognises the errors that Python and its libraries raise when code runs on another thread than the main one.

The event runs again after such an error, and no attempt is counted. So an error is recognised by where it was raised.
What an application writes in an exception of its own never makes an event run again.
"""

import dis
import threading
from types import TracebackType
from typing import Final

from .memory_release import linked_errors
from .thread_safety import ProcessIsShared

_RAISE: Final = bytes([dis.opmap["RAISE_VARARGS"]])  # the instruction of a raise statement

# Python functions that refuse another thread: their module and name, and the type that they raise.
_RAISED_IN_PYTHON: Final = {
    ("asyncio.events", "get_event_loop", "RuntimeError"),
    ("uvloop", "get_event_loop", "RuntimeError"),
    ("django.db.backends.base.base", "validate_thread_sharing", "DatabaseError"),
}

# Compiled code leaves no frame. These are the types that it raises, and how its own messages begin.
_RAISED_IN_C: Final = {
    "builtins.ValueError": ("signal only works in main thread", "set_wakeup_fd only works in main thread"),
    "builtins.RuntimeError": ("main thread is not in main loop",),
    "sqlite3.ProgrammingError": ("SQLite objects created in a thread can only be used in that same thread",),
    "greenlet.error": ("cannot switch to a different thread", "Cannot switch to a different thread"),
}


def needs_main_thread(error: BaseException) -> bool:
    """Returns whether this error, or one that caused it, was raised because the code was not on the main thread, or
    did not have its process to itself."""
    return any(map(_is_thread_error, linked_errors(error)))


def _is_thread_error(error: BaseException) -> bool:
    if isinstance(error, ProcessIsShared):
        return True
    origin = _origin(error)
    kind = type(error)
    if origin is None:
        return False
    code = origin.tb_frame.f_code
    if code.co_code[origin.tb_lasti : origin.tb_lasti + 1] == _RAISE:
        return (origin.tb_frame.f_globals.get("__name__"), code.co_name, kind.__name__) in _RAISED_IN_PYTHON
    if isinstance(error, AttributeError):  # an import has set the attribute, on the main thread
        return type(error.obj) is threading.local
    beginnings = _RAISED_IN_C.get(f"{kind.__module__}.{kind.__name__}")
    return beginnings is not None and str(error).startswith(beginnings)


def _origin(error: BaseException) -> TracebackType | None:
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        entry = entry.tb_next
    return entry
