"""Keeps a handler from changing its whole process while other events run in it."""

import os
import signal
import threading
from collections.abc import Callable, Container
from contextlib import suppress
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from postroom.base.system.import_hooks import after_import
from postroom.base.text.advice import own_process
from postroom.core.queues import registry
from postroom.core.runtime.attempt import running

_unguarded_chdir: Final = os.chdir
_guard: ProcessGuard | None = None


class ProcessIsShared(BaseException):
    """A handler was about to change its process beside other events. It runs again in another process. This is no
    ``Exception``, so that the handler does not take it for an error of its own."""


def advice() -> str:
    """Returns the end of a warning, which says how this application can run a job alone in a process."""
    return own_process(assignment.traits for assignment in registry.assignments().values())


class ProcessGuard:
    """Keeps the handlers of these ``queues`` from changing the working directory, using pyplot's current figure or
    setting an alarm beside other events.

    ``claim_process`` is called with the handler's queue before such a call, and with whether the handler is on a
    suitable thread. It returns whether the handler may go on, with the process to itself. Otherwise the call raises
    ``ProcessIsShared`` and changes nothing. A thread that belongs to no known event is not stopped, and ``warn`` is
    called instead."""

    def __init__(
        self, queues: Container[str], claim_process: Callable[[str, bool], bool], warn: Callable[[str], None]
    ) -> None:
        self._warn = warn
        self._queues = queues
        self._claim_process = claim_process
        self._pid = os.getpid()
        self._directory: str | None = None

    def claim(self, function: str, *, can_stay: bool = True) -> bool:
        """Claims the process for the running handler, which is about to call ``function``. Returns False if the
        caller is none of the guarded handlers."""
        if os.getpid() != self._pid:
            return False
        attempt = running.get()
        if attempt is None:
            self._warn(
                f"a thread that a job has started uses {function}, which affects the other jobs in its process"
            )
            return False
        if attempt.queue not in self._queues:
            return False
        if not self._claim_process(attempt.queue, can_stay):
            raise ProcessIsShared(f"{function} would affect the other jobs in this process")
        return True

    def before_chdir(self, path: Any = None, fd: Any = None) -> None:
        if _is_other_directory(fd if path is None else path) and self.claim("os.chdir") and self._directory is None:
            with suppress(OSError):  # it has been deleted
                self._directory = str(Path.cwd())

    def before_alarm(self, seconds: float) -> None:
        if seconds:  # Python handles the signal on the main thread, so only a job there can be interrupted by it.
            self.claim("signal.alarm", can_stay=threading.current_thread() is threading.main_thread())

    def before_timer(self, which: int, seconds: float, interval: float = 0.0) -> None:
        if which == signal.ITIMER_REAL:
            self.before_alarm(seconds)

    def before_figure(self, /, *_: Any, **__: Any) -> None:
        self.claim("matplotlib.pyplot")

    def restore_directory(self) -> None:
        """Undoes the changes of the event that has just ended."""
        if self._directory is not None:
            with suppress(OSError):
                _unguarded_chdir(self._directory)
            self._directory = None


def activate(guard: ProcessGuard) -> None:
    """Has the wrapped functions call this guard for the rest of the process's life."""
    global _guard
    _guard = guard


def wrap_functions() -> None:
    """Wraps the functions that ``ProcessGuard`` watches. Call it before the application can import their names. An
    audit hook would see ``os.chdir`` too, but it slows down much other code, such as ``copy.deepcopy``."""
    _wrap(os, "chdir", ProcessGuard.before_chdir)
    _wrap(os, "fchdir", ProcessGuard.before_chdir)
    _wrap(signal, "alarm", ProcessGuard.before_alarm)
    _wrap(signal, "setitimer", ProcessGuard.before_timer)
    if _unguarded_chdir in os.supports_fd:
        os.supports_fd.add(os.chdir)
    after_import("matplotlib.pyplot", _wrap_pyplot)


def _wrap_pyplot(pyplot: ModuleType) -> None:
    for name in ("figure", "gcf"):  # Its other functions get their figure from these two.
        _wrap(pyplot, name, ProcessGuard.before_figure)


def _wrap(module: ModuleType, name: str, before: Callable[..., None]) -> None:
    function = getattr(module, name)

    @wraps(function)
    def guarded(*arguments: Any, **keywords: Any) -> Any:
        if _guard is not None:
            before(_guard, *arguments, **keywords)
        return function(*arguments, **keywords)

    guarded.__module__ = module.__name__  # pickle looks for it there
    setattr(module, name, guarded)


def _is_other_directory(target: Any) -> bool:
    try:
        return not os.path.samefile(target, os.curdir)  # noqa: PTH121 - it may be a descriptor
    except OSError:  # os.chdir fails in the same way
        return False
