"""Forks a process that has imported the application, so that further executors need not import it again.

A fork copies only the calling thread, and shares all open files. So it is safe only if the import has left nothing
behind that belongs to one process.
"""

import atexit
import ctypes
import fcntl
import gc
import logging
import os
import socket
import stat
import sys
import threading
import time
from collections.abc import Container, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from postroom.base.system import process_hooks
from postroom.base.system.child_processes import PR_SET_NAME, prctl

from . import random_generators

TEMPLATE_NAME: Final = b"postroom-templ"
"""The name under which ``top`` shows the template."""

_PROCESS: Final = Path("/proc/self")
_STATELESS_DEVICES: Final = ("/dev/null", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/pts/")
_TEMPFILE_EVENTS: Final = ("tempfile.mkstemp", "tempfile.mkdtemp")

_logs: Final[dict[int, Path]] = {}
"""The names that the files which are open for appending had at the import, by descriptor."""

_temporary_paths: Final[list[str]] = []
_original_audit: Final = sys.audit


def watch_temporary_files() -> None:
    """Notes the files and folders that ``tempfile`` creates from now on, so that ``obstacle`` can look for them.

    This patches ``sys.audit``, because an audit hook cannot be removed, and would slow down the jobs."""
    sys.audit = _audit


def stop_watching_temporary_files() -> None:
    if sys.audit is _audit:
        sys.audit = _original_audit


def _audit(event: str, /, *arguments: Any) -> None:
    if event in _TEMPFILE_EVENTS:
        path = Path(os.fsdecode(arguments[0]))
        _temporary_paths.append(str(path.absolute()))
    _original_audit(event, *arguments)


def obstacle(own: Container[int]) -> str:
    """Returns why this process cannot be forked safely, or "" if it can. ``own`` are Postroom's file descriptors."""
    if sys.platform != "linux" or not (_PROCESS / "task").is_dir():
        return "Postroom forks only on Linux"
    running = sys._current_frames().keys() - {threading.get_ident()}  # enumerate keeps ended threads of _thread
    if thread_names := [thread.name for thread in threading.enumerate() if thread.ident in running]:
        return f"its import starts the thread {thread_names[0]}"
    with suppress(ChildProcessError):
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return "its import starts a process"
    for fd, path, mode in _descriptors():
        if fd not in own and not _is_harmless(fd, path, mode):
            return f"its import leaves {path.readlink()} open"
    if _has_shared_memory():
        return "its import creates shared memory, as a lock of multiprocessing does"
    for temporary in _temporary_paths:
        if os.path.lexists(temporary):
            return f"its import leaves a temporary file or folder, which each executor may expect to own: {temporary}"
    if _has_native_threads():
        return "its import starts a thread in a compiled library"
    return ""


def _descriptors() -> Iterator[tuple[int, Path, int]]:
    """Yields the number, path and mode of each open descriptor, except those of the standard streams' files."""
    files = {}
    for path in list((_PROCESS / "fd").iterdir()):
        with suppress(FileNotFoundError):  # the descriptor by which the folder was listed
            files[int(path.name)] = path, path.stat()
    standard_streams = [files[fd][1] for fd in (0, 1, 2) if fd in files]
    for fd, (path, status) in files.items():
        if not any(os.path.samestat(status, stream_status) for stream_status in standard_streams):
            yield fd, path, status.st_mode


def _is_harmless(fd: int, path: Path, mode: int) -> bool:
    """Returns whether forked processes can share this descriptor or open their own: it is a datagram socket, a
    stateless device, or a file that can be reopened."""
    if stat.S_ISSOCK(mode):
        with socket.socket(fileno=os.dup(fd)) as duplicate:
            return duplicate.type == socket.SOCK_DGRAM
    if stat.S_ISCHR(mode):
        return str(path.readlink()).startswith(_STATELESS_DEVICES)
    return _can_be_reopened(fd, mode)


def _can_be_reopened(fd: int, mode: int) -> bool:
    """Returns whether the descriptor is a regular file that is open only for reading or only for writing. A file that
    is both read and written, as by SQLite, has state in the process that uses it."""
    return stat.S_ISREG(mode) and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDWR


def _reopen_files() -> None:
    """Reopens the read-only and write-only files, so that this process has its own position and ``flock`` in each. A
    file that is appended to is opened by its name, because it may be a log that was rotated since the import."""
    for fd, path, mode in _descriptors():
        if _can_be_reopened(fd, mode):
            flags = fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
            if flags & os.O_APPEND:
                new_fd = os.open(_logs.setdefault(fd, path.readlink()), flags | os.O_CREAT, stat.S_IMODE(mode))
                os.lseek(new_fd, 0, os.SEEK_END)
            else:
                new_fd = os.open(path, flags)
                os.lseek(new_fd, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(new_fd, fd, os.get_inheritable(fd))
            os.close(new_fd)


def _has_shared_memory() -> bool:
    mappings = (line.split() for line in (_PROCESS / "maps").read_bytes().splitlines())
    return any(fields[1] == b"rw-s" for fields in mappings)


def _has_native_threads() -> bool:
    """Returns whether other threads outlast a trial fork. Libraries that support forking, such as NumPy's OpenBLAS,
    stop theirs just before one."""

    def has_other_threads() -> bool:
        return len(list((_PROCESS / "task").iterdir())) > 1

    if has_other_threads():
        libc = ctypes.PyDLL(None)  # Python's own hooks for a fork do not run
        if (pid := libc.fork()) == 0:
            libc._exit(0)
        if pid > 0:
            _wait(pid)
    return has_other_threads()


def fork(template: bool, foreground: bool) -> bool:
    """Forks this process, and returns True in the copy and False in the original. The copy is named as a template if
    ``template``, and leads a process group unless ``foreground``. Raises OSError.

    The copy's parent exits at once. So the consumer adopts the copy, and learns of its exit as of any executor's.
    """
    _flush_streams()
    gc.freeze()  # a collection writes to each object that it looks at, which would copy its page of memory
    if pid := os.fork():
        _wait(pid)
        return False
    parent = os.getpid()
    try:
        prctl(PR_SET_NAME, TEMPLATE_NAME if template else os.fsencode(Path(sys.executable).name))
        _reopen_files()
        is_copy = os.fork() == 0
    except OSError as error:
        os.write(2, f"postroom: cannot fork an executor: {error}\n".encode(errors="replace"))
        os._exit(1)
    if not is_copy:
        os._exit(0)
    if not foreground:
        os.setpgid(0, 0)
    while os.getppid() == parent:  # This waits until the consumer has adopted the copy.
        time.sleep(0.0002)
    random_generators.reseed()
    return True


def skip_inherited_cleanup() -> None:
    """Makes this copy exit without the ``atexit`` handlers and finalizers of its original, which would delete what
    other processes still use. Handlers that are registered later do run, because Python calls them first."""

    def leave() -> None:
        try:
            process_hooks.at_exit()
            logging.shutdown()
            _flush_streams()
        finally:
            os._exit(int(hasattr(sys, "last_value")))  # it is set by an unhandled exception

    atexit.register(leave)


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # the application may have closed or replaced it
            stream.flush()


def _wait(pid: int) -> None:
    with suppress(ChildProcessError):  # the application may ignore SIGCHLD, or reap children itself
        os.waitpid(pid, 0)
