"""Ends the processes that an executor has started when the executor or its consumer dies.

An executor leads a process group, which its consumer kills. The lifeline does that if the consumer is killed first.
It is a pipe of which the executor has both ends. When its death closes one, Linux signals the owner of the other,
which is the group (see ``F_SETOWN`` and ``F_SETSIG`` in https://man7.org/linux/man-pages/man2/fcntl.2.html).

On a terminal, an executor stays in the shell's group. It then ends its processes itself, with ``exit_with_children``.
"""

import fcntl
import os
import signal
import sys
from contextlib import suppress
from typing import Final, NoReturn

from postroom.base.system import process_tree

descriptors: Final[list[int]] = []
"""The ends of the pipe. They are not inherited, because a child would keep them open."""


def attach() -> None:
    """Has the kernel kill the group that this process leads, if any, as soon as the process ends."""
    if sys.platform != "linux" or not _leads_group():
        return
    descriptors.extend(os.pipe())
    with suppress(OSError):  # A sandbox may lack these operations.
        for descriptor in descriptors:
            fcntl.fcntl(descriptor, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC)


def exit_with_children() -> NoReturn:
    """Ends an executor whose consumer is gone, together with the processes that it has started."""
    try:
        if _leads_group():
            os.killpg(os.getpid(), signal.SIGKILL)
        else:
            process_tree.kill_descendants(os.getpid())
    finally:
        os._exit(1)


def _leads_group() -> bool:
    return os.getpgrp() == os.getpid()


def _close_in_child() -> None:
    while descriptors:
        with suppress(OSError):
            os.close(descriptors.pop())


os.register_at_fork(after_in_child=_close_in_child)
