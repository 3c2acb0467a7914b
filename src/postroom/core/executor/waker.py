"""Wakes an interrupted handler that waits for a socket or a child process, and ends its children.

Python raises an exception in another thread only when that thread's blocking call returns. A signal does not help,
because Python repeats the call. So the ``Waker`` makes the call return: it disconnects the socket, or ends the child.

The call must return without an error. Otherwise the handler would enter its ``finally`` block because of that error,
and our exception would then abort the cleanup.
"""

import ctypes
import logging
import os
import signal
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import cache
from types import FrameType
from typing import Any, Final

from postroom.base.system import process_tree, threads
from postroom.base.system.libraries import imported
from postroom.base.system.process_tree import Process
from postroom.base.system.safe_points import frames_of, is_multiplexing
from postroom.base.system.system_calls import Wait, are_waits_visible, read_wait
from postroom.core.runtime.statements import MAX_DELAY, StatementScope

from . import thread_safety
from .protocol import SOFT_LIMIT

log = logging.getLogger("postroom")

CHECK_INTERVAL: Final = 0.05
"""Seconds between the checks of an interrupted handler."""
CHILD_GRACE: Final = 0.5
"""Seconds from SIGTERM to SIGKILL for a handler's children. A shutdown leaves only 2 seconds for the whole
cleanup."""
CLEANUP_PATIENCE: Final = 1.0
"""Seconds in which a handler's cleanup may stop its children in its own way, before its waiting ends them."""

_OWN_CONNECTIONS: Final = ("postroom.brokers.", "postroom.core.executor.protocol")
"""The modules whose connections other events need too."""
_FINALIZING: Final = ("__del__", "__repr__")
"""The methods in which Python may drop an exception. A socket's finalizer calls ``__repr__`` for its warning."""
_WAITING_MODULES: Final = ("subprocess", "multiprocessing.popen_fork")


def start_waker(thread: int, native_id: int, since: float, statements: StatementScope) -> Waker | None:
    """Starts to watch a handler in which an exception is about to be raised. Returns None on a system that does not
    show what a thread waits for.

    ``thread`` and ``native_id`` identify the handler's thread. ``since`` is the monotonic time at which its previous
    event ended. Children from before that time are left alone, and so are those that start after the exception.
    """
    if not process_tree.is_visible():
        return None
    return Waker(thread, native_id, since, statements)


class Waker:
    """Watches one interrupted event from a thread of its own, until ``finish`` or ``resume``."""

    def __init__(self, thread: int, native_id: int, since: float, statements: StatementScope) -> None:
        self._thread = thread
        self._native_id = native_id
        self._since = process_tree.tick_at(since)
        self._statements = statements
        # While it is held, the handler cannot get past ``on_raise``, so it neither closes a socket nor starts a
        # child. It is re-entrant, because a signal's handler may interrupt the thread that holds it.
        self._lock = threading.RLock()
        self._is_pending = True
        self._is_over = False
        self._has_cut_call = False
        """Whether it has made a call return, and the exception has not arrived since."""
        self._changed = time.monotonic()
        """When the exception became pending, or was raised."""
        self._trees: dict[int, set[Process]] = {}
        """Each child of the event with its descendants, by the child's id."""
        self._spared: set[int] = set()
        """The children that end only if the handler waits for them."""
        self._ending: set[Process] = set()
        with suppress(RuntimeError):  # If no thread can start, a blocked handler is killed at its hard limit.
            threads.start(self._watch, "postroom-waker")

    @property
    def has_misled_handler(self) -> bool:
        """Whether the handler has gone on after a call that was made to return. Python drops an exception that
        arrives in a finalizer, such as that of a temporary socket."""
        return self._has_cut_call

    def expect(self) -> None:
        """Notes that another exception is on its way to the handler."""
        if not self._is_pending:
            # The time is set first, because the waker's thread reads both without waiting for this one.
            self._changed = time.monotonic()
            self._is_pending = True

    def on_raise(self) -> None:
        """Notes the event's children. The handler's thread calls it as the exception is raised, before any
        cleanup."""
        with self._lock:
            if self._is_pending and not self._is_over:
                self._note_children(_waited_for(frames_of(self._thread)))
                self._changed = time.monotonic()
                self._is_pending = False
            if not any(frame.f_code.co_name in _FINALIZING for frame in frames_of(self._thread)):
                self._has_cut_call = False

    def finish(self) -> None:
        """Ends the children of an event that has ended, and waits for that. So they cannot overlap with its retry."""
        with self._lock:
            self._is_over = True
            self._end([pid for pid in self._trees if pid not in self._spared])

    def resume(self) -> None:
        """Leaves its children to a handler that goes on. Only the descendants of a child that has ended are ended,
        because ``subprocess.run`` kills its child without them."""
        with self._lock:
            self._is_over = True
            self._end([pid for pid, tree in self._trees.items() if not _has_running(pid, tree)])

    def _end(self, children: Sequence[int]) -> None:
        processes = set(self._ending)
        for pid in children:
            processes |= self._trees[pid]
        process_tree.terminate(processes, CHILD_GRACE)

    def _watch(self) -> None:
        while not self._is_over:
            threads.sleep(CHECK_INTERVAL)
            if self._is_pending and not self._is_over:
                _warn_once_if_blind()
            try:
                process_tree.terminate(self._check(), CHILD_GRACE)
            except OSError as error:
                log.warning(
                    "a job was told to stop, but could not be woken from a blocking call. Unless the call returns, "
                    "its process is killed. Reason: %s",
                    error,
                )
                return

    def _check(self) -> set[Process]:
        """Disconnects what keeps the exception from the handler. Returns the processes that must end for it."""
        with ExitStack() as after_unlocking, self._lock:
            is_cleaning_up = not self._is_pending and time.monotonic() < self._changed + CLEANUP_PATIENCE
            if self._is_over or is_cleaning_up:
                return set()
            wait = read_wait(self._native_id)
            frames = frames_of(self._thread)
            waited_for = {*wait.processes, *_waited_for(frames)}
            if self._is_pending:
                self._note_children(waited_for)
            pipes = _pipes(wait)
            children = [pid for pid, tree in self._trees.items() if pid in waited_for or _has_open(tree, pipes)]
            waits_for_pipe_of_child = bool(children and pipes)
            if self._is_pending and (waits_for_pipe_of_child or self._may_disconnect(wait, frames)):
                self._disconnect(wait, frames, after_unlocking)
            if self._is_pending and children:
                self._has_cut_call = True
            self._ending = {process for pid in children for process in self._trees[pid]}
            return self._ending

    def _note_children(self, waited_for: set[int]) -> None:
        shared = _of_multiprocessing()
        for child in process_tree.children_of_thread(self._native_id):
            if child.started < self._since:
                continue
            known = self._trees.get(child.pid, set())
            self._trees[child.pid] = known | process_tree.with_descendants([child, *known])
            if child.pid in waited_for:
                self._spared.discard(child.pid)
            elif not known:
                # Within one tick of the clock, the previous event may have started it.
                may_be_older = child.started == self._since
                # A process of multiprocessing, or one in a group of its own, is meant to stay.
                if may_be_older or child.pid in shared or not child.is_in_our_group():
                    self._spared.add(child.pid)

    def _may_disconnect(self, wait: Wait, frames: list[FrameType]) -> bool:
        """Returns whether the handler waits for one connection of the application. A database first gets time to
        cancel the statement, which would go on after a disconnection."""
        if len(wait.descriptors) != 1 or not _is_connection(wait.descriptors[0]):
            return False
        if is_multiplexing(frames) or any(_module(frame).startswith(_OWN_CONNECTIONS) for frame in frames):
            return False
        if not self._statements.has_cancelled():
            self._statements.cancel()
        return not self._statements.has_cancelled() or time.monotonic() >= self._changed + MAX_DELAY

    def _disconnect(self, wait: Wait, frames: list[FrameType], after_unlocking: ExitStack) -> None:
        """Replaces each descriptor by a socket on which every call succeeds: it is connected, it has nothing more to
        read, and what is sent to it is discarded. The signal has Python repeat the call with the replacement."""
        if read_wait(self._native_id) != wait:
            return
        self._has_cut_call = True
        _raise_at_end_of_tls(frames)
        after_unlocking.callback(log.info, "the worker has closed the connection on which an interrupted job waited")
        ours, replacement = socket.socketpair()
        after_unlocking.enter_context(ours)
        with replacement:
            ours.shutdown(socket.SHUT_WR)
            replacement.setblocking(os.get_blocking(wait.descriptors[0]))
            for descriptor in wait.descriptors:
                os.dup2(replacement.fileno(), descriptor, inheritable=False)
        signal.pthread_kill(self._thread, SOFT_LIMIT)
        after_unlocking.callback(self._discard, ours)

    def _discard(self, ours: socket.socket) -> None:
        """Reads what the handler still sends, until it has got its exception."""
        ours.settimeout(CHECK_INTERVAL)
        deadline = time.monotonic() + MAX_DELAY
        with suppress(OSError):
            while self._is_pending and time.monotonic() < deadline:
                with suppress(TimeoutError):
                    if not ours.recv(1 << 20):
                        return


@cache
def _warn_once_if_blind() -> None:
    if not are_waits_visible():
        log.warning(
            "a job was told to stop, but is blocked in a call that Postroom cannot interrupt on this system (for "
            "example, gVisor). Unless the call returns, its process is killed without the job's cleanup. Give the "
            "call a timeout of its own%s",
            thread_safety.advice(),
        )


class _Checkpoint:
    """A true value whose test runs Python code, and so lets a pending exception be raised."""

    def __bool__(self) -> bool:
        return True


def _raise_at_end_of_tls(frames: list[FrameType]) -> None:
    """Has the exception raised within a TLS socket's ``read``, if the handler waits there. That method turns the end
    of the stream from an error into an empty result, without running any instruction that raises ours."""
    if frames and _module(frames[0]) == "ssl":
        connection = frames[0].f_locals.get("self")
        if isinstance(connection, socket.socket):
            vars(connection)["suppress_ragged_eofs"] = _Checkpoint()


def _is_connection(descriptor: int) -> bool:
    """Returns whether this is a stream socket that is neither listening nor a standard stream. Under systemd, the
    log is a socket."""
    if _name(descriptor) in _standard_streams():
        return False
    return _option(descriptor, socket.SO_TYPE) == socket.SOCK_STREAM and not _option(descriptor, socket.SO_ACCEPTCONN)


def _option(descriptor: int, option: int) -> int | None:
    """Returns an option of a socket, or None if the descriptor is no socket. It does not create a ``socket``, which
    would apply the default timeout to the handler's connection."""
    value = ctypes.c_int()
    size = ctypes.c_uint(ctypes.sizeof(ctypes.c_int))
    failed = ctypes.CDLL(None).getsockopt(
        descriptor, socket.SOL_SOCKET, option, ctypes.byref(value), ctypes.byref(size)
    )
    return None if failed else value.value


def _pipes(wait: Wait) -> set[str]:
    """Returns the descriptors' names if all are pipes, and none is a standard stream, which children inherit."""
    names = {_name(descriptor) for descriptor in wait.descriptors}
    if not all(name.startswith("pipe:") for name in names):
        return set()
    if names & _standard_streams():
        return set()
    return names


def _has_open(tree: set[Process], pipes: set[str]) -> bool:
    """Returns whether one of the processes has one of the pipes open."""
    return bool(pipes) and any(pipes & process.open_files() for process in tree)


def _standard_streams() -> set[str]:
    return {_name(descriptor) for descriptor in range(3)}


def _name(descriptor: int) -> str:
    """Returns what a descriptor refers to, such as ``pipe:[4711]``, or an empty string if it is closed."""
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115
    except OSError:
        return ""


def _waited_for(frames: list[FrameType]) -> set[int]:
    """Returns the ids of the processes whose methods, such as ``Popen.communicate``, the handler is in."""
    owners = [frame.f_locals.get("self") for frame in frames if _module(frame) in _WAITING_MODULES]
    return {pid for owner in owners if (pid := getattr(owner, "pid", None)) is not None}


def _of_multiprocessing() -> set[int | None]:
    """Returns the ids of the processes of ``multiprocessing``. Pools and helpers start on their first use, and then
    serve other events too."""

    def attribute(module: str, *names: str) -> Any:
        value: Any = imported(f"multiprocessing.{module}")
        for name in names:
            value = getattr(value, name, None)
        return value

    pids: set[int | None] = {
        attribute("resource_tracker", "_resource_tracker", "_pid"),
        attribute("forkserver", "_forkserver", "_forkserver_pid"),
    }
    processes = list(attribute("process", "_children") or ())
    for process in processes:
        popen = getattr(process, "_popen", None)
        pids.add(getattr(popen, "pid", None))
    return pids


def _has_running(pid: int, tree: set[Process]) -> bool:
    return any(process.pid == pid and process.is_running() for process in tree)


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
