"""Formats the stack traces of running handlers."""

import os
import sys
import traceback
from collections.abc import Iterator
from itertools import dropwhile, takewhile
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio

MAX_FRAMES: Final = 20

_EXECUTOR_FOLDER = os.path.dirname(__file__)  # noqa: PTH120
_PACKAGE = _EXECUTOR_FOLDER.removesuffix(os.path.join("core", "executor"))  # noqa: PTH118


def of_thread(thread: int) -> str:
    """Returns the stack trace of the handler on this thread. Empty if the thread has ended."""
    frame = sys._current_frames().get(thread)
    return "" if frame is None else _format_frames([caller for caller, _ in traceback.walk_stack(frame)])


def of_task(task: asyncio.Task[Any]) -> str:
    """Returns the stack trace of the handler in this task, through all coroutines that it awaits."""
    return _format_frames(list(_awaited_frames(task.get_coro()))[::-1])


def _awaited_frames(coroutine: Any) -> Iterator[FrameType]:
    while coroutine is not None:
        frame = getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)
        if frame is not None:
            yield frame
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)


def _format_frames(frames: list[FrameType]) -> str:
    """Formats frames, given innermost first. The executor's own frames and their callers are left out, and so are
    Postroom's wrappers around an application's handler."""
    inner_frames = list(
        takewhile(lambda frame: not frame.f_code.co_filename.startswith(_EXECUTOR_FOLDER), frames[:MAX_FRAMES])
    )
    inner_frames.reverse()
    handler_frames = (
        list(dropwhile(lambda frame: frame.f_code.co_filename.startswith(_PACKAGE), inner_frames)) or inner_frames
    )
    return "".join(traceback.StackSummary.extract((frame, frame.f_lineno) for frame in handler_frames).format())
