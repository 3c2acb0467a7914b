"""Keeps an interruption out of the code whose state all jobs of a process share.

An exception within ``logging`` can leave the lock of a handler, of its queue or of the module locked for ever. Within
an HTTP/2 connection, it loses the answers that the thread has just read for other jobs. So the interruption waits
until the thread is at a safe point. If it never gets there, its process is replaced at the hard limit.
"""

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Final

from .interruption import raise_in_frame, raise_in_thread, raising_when_freed

MAX_TRIES: Final = 3
"""How often ``raise_if_safe`` looks at a thread that moves on meanwhile."""

_LOGGING: Final = frozenset({"logging", "logging.config", "logging.handlers"})
_NETWORK: Final = frozenset({"socket", "ssl"})
_MULTIPLEXING: Final = frozenset({"httpcore._sync.http2", "httpcore2._sync.http2"})
_BETWEEN_READS: Final = "_receive_stream_event"
"""The function of httpcore that holds no lock and no data of other streams. Without it, an interruption only waits
longer."""

Prepare = Callable[[], type[BaseException] | None]
"""Begins an interruption and returns its exception, or returns None if it is no longer due."""


def raise_if_safe(thread: int, error: type[BaseException]) -> bool:
    """Raises ``error`` in another thread if that is at a safe point, and returns whether it did."""
    for _ in range(MAX_TRIES):
        frames = frames_of(thread)
        if not frames:
            raise_in_thread(thread, error)
            return True
        if not _is_safe(frames):
            return False
        if raise_in_frame(thread, frames[0], error):
            return True
    return False


def is_safe_for_signal() -> bool:
    """Returns whether a signal's handler may raise on the main thread. A signal ends a read without closing the
    connection, so a multiplexed one matters only while another thread uses it."""
    main_thread = threading.main_thread().ident
    assert main_thread is not None
    frames = frames_of(main_thread)
    if _is_logging(frames) or _is_preparing(frames):
        return False
    if not is_multiplexing(frames):
        return True
    return not any(is_multiplexing(frames_of(thread)) for thread in sys._current_frames() if thread != main_thread)


def raise_at_safe_point(thread: int, prepare: Prepare) -> None:
    """Makes the thread interrupt itself when it returns to a safe point.

    Polling alone would hardly ever find a job outside the library in which it waits. The caller must still try again
    later, because nothing happens under a debugger, or while a traceback keeps the frame that returns.
    """
    frames = frames_of(thread)
    for depth, frame in enumerate(frames):
        if _is_safe(frames[depth + 1 :]):
            if frame.f_trace is None:
                frame.f_trace = _RaiseAfterReturn(thread, prepare)
            return


def frames_of(thread: int) -> list[FrameType]:
    """Returns a thread's frames, innermost first."""
    frames = _with_callers(sys._current_frames().get(thread))
    # A list in one of its own frames would be a reference cycle, which keeps the job's variables.
    while frames and thread == threading.get_ident() and frames[0].f_globals is globals():
        del frames[0]
    return frames


def is_multiplexing(frames: list[FrameType]) -> bool:
    """Returns whether these frames use a connection that may carry the requests of other jobs too."""
    return _is_within(_MULTIPLEXING, frames)


class _RaiseAfterReturn:
    """A frame's trace function that traces nothing, and acts when it is freed together with the frame."""

    def __init__(self, thread: int, prepare: Prepare) -> None:
        self._thread = thread
        self._prepare = prepare

    def __call__(self, *_: object) -> None:
        pass

    def __del__(self) -> None:
        if threading.get_ident() != self._thread or not _is_safe(frames_of(self._thread)):
            return
        error = self._prepare()
        if error is not None:
            # Python would drop an exception from this method. It frees the attributes afterwards.
            self._raising = raising_when_freed(self._thread, error)
            # A thread that inspects this one may keep this frame, and would put the exception off to any later point.
            del self


def _is_safe(frames: list[FrameType]) -> bool:
    """Returns whether a thread with these frames, innermost first, may be interrupted."""
    if _is_logging(frames) or _is_preparing(frames):
        return False
    return not is_multiplexing(frames) or frames[0].f_code.co_name == _BETWEEN_READS


def _is_logging(frames: list[FrameType]) -> bool:
    """Returns whether these frames are within ``logging``.

    A log handler that waits for its server does not count, and may be interrupted. It keeps every other job from
    logging, and is within the block that releases its lock.
    """
    return _is_within(_LOGGING, frames) and not _is_within(_NETWORK, frames)


def _is_preparing(frames: list[FrameType]) -> bool:
    """Returns whether the thread is already about to interrupt itself."""
    return any(frame.f_code is _RaiseAfterReturn.__del__.__code__ for frame in frames)


def _is_within(modules: frozenset[str], frames: list[FrameType]) -> bool:
    return any(frame.f_globals.get("__name__") in modules for frame in frames)


def _with_callers(frame: FrameType | None) -> list[FrameType]:
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames
