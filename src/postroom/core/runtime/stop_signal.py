"""Recognises the failures that are caused by a signal to all processes of a worker, such as systemd sends by default.

An executor survives that signal, but the programs that its jobs have started do not. A signal counts only if the
executor is also told to stop. Otherwise a job that signals its own process group would never run out of attempts.
"""

import math
import time
from collections.abc import Callable
from typing import Final
lazy import resource

from postroom.base.exception_groups import sole_cause
from postroom.base.signals import Signal
from postroom.base.system.threads import is_on_a_loop

MAX_DELAY: Final = 0.25
"""Seconds for which a failure waits for the signal and the stop, because a job's program may get its signal first."""
POLL_INTERVAL: Final = 0.01

_signalled_at = -math.inf
_child_ended_at = -math.inf
_child_usage: int | None = None
"""A figure that changes whenever a child process has ended. It is None outside of executors."""


def watch_children() -> None:
    global _child_usage
    _child_usage = _read_child_usage()


def note(*_: object) -> None:
    """Handles a stop signal in an executor."""
    global _signalled_at
    _signalled_at = time.time()


def has_caused(error: BaseException, started: float, is_stopping: Callable[[], bool]) -> bool:
    """Returns whether an attempt that began at ``started``, in seconds since the epoch, was running when the worker
    was stopped by a signal to all its processes. A job's own decision, such as ``Bury``, always stands. On an event
    loop, the caller must wait for ``remaining_delay`` itself."""
    if not isinstance(error, Exception | SystemExit) or isinstance(sole_cause(error), Signal):
        return False
    deadline = time.monotonic() + remaining_delay()
    while _signalled_at < started or not is_stopping():
        if time.monotonic() >= deadline or is_on_a_loop():
            return False
        time.sleep(POLL_INTERVAL)
    return True


def remaining_delay() -> float:
    """Returns how long a failure must wait. That is 0 unless a signal has just arrived, or a child has ended."""
    global _child_usage, _child_ended_at
    if _child_usage is None:
        return 0.0
    usage = _read_child_usage()
    if usage != _child_usage:
        _child_ended_at = time.time()
        _child_usage = usage
    return min(MAX_DELAY, max(0.0, max(_signalled_at, _child_ended_at) + MAX_DELAY - time.time()))


def _read_child_usage() -> int:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_minflt + usage.ru_nvcsw
