"""Forks a process that has imported the application, so that further executors need not import it again.

A fork copies only the calling thread, and shares all open files. So it is safe only if the import has left nothing
behind that belongs to one process.
"""

import ctypes
import fcntl
import gc
import os
import socket
import stat
import sys
import threading
import time
import weakref
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

from postroom.child_processes import PR_SET_NAME, prctl

TEMPLATE_NAME: Final = b"postroom-templ"
"""The name under which ``top`` shows the template."""

_PROCESS: Final = Path("/proc/self")
_STATELESS_DEVICES: Final = ("/dev/null", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/pts/")


def obstacle(own: Container[int]) -> str:
    """Returns why this process cannot be forked safely, or "" if it can. ``own`` are Postroom's file descriptors."""
    if sys.platform != "linux" or not (_PROCESS / "task").is_dir():
        return "Postroom forks only on Linux"
    if others := [thread.name for thread in threading.enumerate() if thread is not threading.current_thread()]:
        return f"its import starts the thread {others[0]}"
    with suppress(ChildProcessError):
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return "its import starts a process"
    for path in list((_PROCESS / "fd").iterdir()):
        with suppress(FileNotFoundError):  # the descriptor by which the folder was listed
            if int(path.name) > 2 and int(path.name) not in own and not _is_shareable(path):
                return f"its import leaves {path.readlink()} open"
    if _has_shared_memory():
        return "its import creates shared memory, as a lock of multiprocessing does"
    if _has_temporary_folder():
        return "its import creates a temporary folder, which the first executor to exit would delete"
    if _has_native_threads():
        return "its import starts a thread in a compiled library"
    return ""


def _is_shareable(path: Path) -> bool:
    """Returns whether several processes can use this descriptor, as they can a log file or a socket for statsd."""
    fd, mode = int(path.name), path.stat().st_mode
    if stat.S_ISSOCK(mode):
        with socket.socket(fileno=os.dup(fd)) as its:
            return its.type == socket.SOCK_DGRAM
    if stat.S_ISCHR(mode):
        return str(path.readlink()).startswith(_STATELESS_DEVICES)
    return fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY


def _has_shared_memory() -> bool:
    mappings = (line.split() for line in (_PROCESS / "maps").read_bytes().splitlines())
    return any(fields[1] == b"rw-s" for fields in mappings)


def _has_temporary_folder() -> bool:
    finalizers = list(getattr(weakref.finalize, "_registry", {}).values())
    return any(getattr(each.func, "__module__", "") == "tempfile" for each in finalizers)


def _has_native_threads() -> bool:
    """Returns whether other threads outlast a fork. Libraries that support forking, such as NumPy's OpenBLAS, stop
    theirs just before one."""

    def others() -> bool:
        return len(list((_PROCESS / "task").iterdir())) > 1

    if others():
        libc = ctypes.PyDLL(None)  # Python's own hooks for a fork do not run
        if (pid := libc.fork()) == 0:
            libc._exit(0)
        if pid > 0:
            _wait(pid)
    return others()


def fork(template: bool, foreground: bool) -> bool:
    """Creates a copy of this process, and returns whether this is the copy. Raises OSError.

    The copy's parent exits at once. So the consumer adopts the copy, and learns of its exit as of any executor's.
    """
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # the application may have closed or replaced it
            stream.flush()
    gc.freeze()  # a collection writes to each object that it looks at, which would copy its page of memory
    if pid := os.fork():
        _wait(pid)
        return False
    parent = os.getpid()
    try:
        prctl(PR_SET_NAME, TEMPLATE_NAME if template else os.fsencode(Path(sys.executable).name))
        is_copy = os.fork() == 0
    except OSError:
        os._exit(1)
    if not is_copy:
        os._exit(0)
    if not foreground:
        os.setpgid(0, 0)
    while os.getppid() == parent:
        time.sleep(0.0002)
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()  # Python does this only for its own generator
    return True


def _wait(pid: int) -> None:
    with suppress(ChildProcessError):  # the application may ignore SIGCHLD, or reap children itself
        os.waitpid(pid, 0)
