"""Lets an executor reuse the memory of events that have ended."""

import ctypes
import os
import sys
from contextlib import suppress
from typing import Final

MAX_LINKED: Final = 100  # exceptions of a chain or a group that are examined
M_ARENA_MAX: Final = -8  # an option of glibc's mallopt


def drop_tracebacks(error: BaseException) -> None:
    """Frees the frames of a failed attempt, with their variables. The traceback and the frame that caught the error
    form a cycle, so they would otherwise stay until the garbage collector runs.

    ``traceback.clear_frames`` is no alternative, because it closes coroutines that are still suspended."""
    for linked in linked_errors(error):
        BaseException.with_traceback(linked, None)


def linked_errors(error: BaseException) -> list[BaseException]:
    """Returns the error, its causes and the members of its groups."""
    errors = [error]
    for linked in errors:  # the list grows
        members = linked.exceptions if isinstance(linked, BaseExceptionGroup) else ()
        causes = {id(cause): cause for cause in (linked.__cause__, linked.__context__) if cause is not None}
        errors += [*members, *causes.values()][: MAX_LINKED - len(errors)]
    return errors


def share_one_heap() -> None:
    """Makes new threads allocate from one heap, unless MALLOC_ARENA_MAX is set. By default glibc gives each thread a
    heap of its own, which keeps the peak of that thread's events. Other C libraries lack or ignore the option."""
    if sys.platform == "linux" and "MALLOC_ARENA_MAX" not in os.environ:
        with suppress(AttributeError, OSError):
            ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)
