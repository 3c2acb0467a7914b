"""Controls what child processes inherit: Python's options, signal handling and PYTHONPATH.

Postroom's commands must work whichever program starts them. And a program that a handler starts must not be affected
by how Postroom has set up the handler's process.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any, Final, NamedTuple
lazy import ctypes
lazy import logging
lazy import subprocess

PYTHONPATH_BEFORE: Final = "POSTROOM_PYTHONPATH_BEFORE"
"""The environment variable that saves the user's PYTHONPATH while a process of Postroom's runs with another one."""

PYTHONPATH_END: Final = "POSTROOM_PYTHONPATH_END"
"""The environment variable for folders at the end of ``sys.path``. PYTHONPATH would put them at its beginning."""

SIGHUP_IGNORED_MESSAGE: Final = "SIGHUP is ignored, as under nohup: restart this process to load new code"

PR_SET_PDEATHSIG: Final = 1
PR_SET_NAME: Final = 15
PR_SET_CHILD_SUBREAPER: Final = 36


class _SignalHandlers(NamedTuple):
    installed: Callable[..., object]
    previous: Any


_handlers: Final[dict[int, _SignalHandlers]] = {}
"""The handlers of ``handle_signal``, by the number of their signal."""
_masks: Final[dict[int, Any]] = {}
"""The signals that were blocked before a fork, by the id of the thread that forks."""


def python_command(*arguments: str) -> list[str]:
    """Returns a command line that runs this Python with ``arguments``, and with the interpreter options of this
    process, such as ``-O``, ``-X dev`` and ``-W error``."""
    options = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # multiprocessing uses it too
    return [sys.executable, *options, *arguments]


def prctl(option: int, value: int | bytes) -> bool:
    """Sets one of Linux's options for this process (https://man7.org/linux/man-pages/man2/prctl.2.html). Returns
    whether that has worked."""
    argument = ctypes.c_ulong(value) if isinstance(value, int) else value
    return sys.platform == "linux" and not ctypes.CDLL(None).prctl(option, argument)


def reset_inherited_signals() -> None:
    """Unblocks all signals and stops ignoring SIGCHLD, in case the parent process has passed on either setting.
    Without SIGCHLD, a consumer never learns that an executor has died."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    if signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def stop_signals() -> list[signal.Signals]:
    """Returns the signals that stop a server gracefully. A deploy sends SIGHUP to all programs, and their supervisor
    starts those again that cannot reload. Under ``nohup``, that signal stays ignored, and this function logs so."""
    numbers = [signal.SIGTERM, signal.SIGINT]
    if ignores_sighup():
        logging.getLogger("postroom").info(SIGHUP_IGNORED_MESSAGE)
    else:
        numbers.append(signal.SIGHUP)
    return numbers


def ignores_sighup() -> bool:
    """Returns whether SIGHUP is ignored, as ``nohup`` arranges so that a process outlives its terminal."""
    return signal.getsignal(signal.SIGHUP) is signal.SIG_IGN


def extend_python_path() -> None:
    """Appends the folders of ``PYTHONPATH_END`` that ``sys.path`` lacks."""
    for folder in os.environ.get(PYTHONPATH_END, "").split(os.pathsep):
        if folder and folder not in sys.path:
            sys.path.append(folder)


def restore_python_path() -> None:
    """Restores the user's PYTHONPATH for child processes. The ``sys.path`` of this process is unchanged."""
    os.environ.pop(PYTHONPATH_END, None)
    saved_path = os.environ.pop(PYTHONPATH_BEFORE, None)
    if saved_path:
        os.environ["PYTHONPATH"] = saved_path
    elif saved_path is not None:
        os.environ.pop("PYTHONPATH", None)


def handle_signal(number: int, handler: Callable[..., object]) -> None:
    """Installs a signal handler that child processes do not inherit. A forked child gets the previous handler back.
    An executed program gets the default action, which it would not if the signal were ignored."""
    previous = signal.signal(number, handler)
    if not _handlers:
        os.register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_restore_handlers)
    _handlers[number] = _SignalHandlers(installed=handler, previous=previous)


def _block_signals() -> None:
    """Blocks the handled signals during a fork. One that reached the child before its handlers are restored would be
    lost."""
    _masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, _handlers)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _masks.pop(threading.get_ident()))


def _restore_handlers() -> None:
    for number, handlers in _handlers.items():
        if signal.getsignal(number) is handlers.installed:  # Otherwise the application has set its own.
            signal.signal(number, handlers.previous)
    _unblock_signals()
