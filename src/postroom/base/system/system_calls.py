"""Finds out what a thread of this process waits for in the kernel.

See https://man7.org/linux/man-pages/man5/proc_pid_syscall.5.html.
"""

import os
import struct
import sys
from enum import Enum, auto
from functools import cache
from typing import Final, NamedTuple

MAX_POLLED: Final = 8
"""A thread that polls more descriptors is an event loop, which does not wait for any one of them."""

_POLLFD: Final = struct.Struct("ihh")  # struct pollfd
_C_INT_MASK: Final = 0xFFFF_FFFF


class Wait(NamedTuple):
    """The file descriptors and the child processes for which a thread waits."""

    descriptors: tuple[int, ...] = ()
    processes: tuple[int, ...] = ()


class _SystemCallKind(Enum):
    TRANSFER = auto()  # read, write, readv, writev, connect, sendto, recvfrom, sendmsg, recvmsg and sendfile
    POLL = auto()  # poll and ppoll
    WAIT = auto()  # wait4


_NUMBERS: Final = {
    "x86_64": {
        _SystemCallKind.TRANSFER: (0, 1, 19, 20, 42, 44, 45, 46, 47, 40),
        _SystemCallKind.POLL: (7, 271),
        _SystemCallKind.WAIT: (61,),
    },
    "aarch64": {
        _SystemCallKind.TRANSFER: (63, 64, 65, 66, 203, 206, 207, 211, 212, 71),
        _SystemCallKind.POLL: (73,),
        _SystemCallKind.WAIT: (260,),
    },
}


def read_wait(thread: int) -> Wait:
    """Returns what the thread with this native id waits for. That is nothing if it runs, sleeps or waits for a lock,
    and on systems other than 64-bit Linux on x86 or ARM."""
    try:
        with open(f"/proc/self/task/{thread}/syscall", "rb") as file:  # noqa: PTH123
            number, *arguments = file.read().split()
        kind = _kinds_by_number().get(number)
        if kind is None:
            return Wait()
        if kind is _SystemCallKind.POLL:
            descriptors = _read_polled_descriptors(address=int(arguments[0], 16), count=int(arguments[1], 16))
            return Wait(descriptors=descriptors)
    except OSError:
        return Wait()
    first_argument = int(arguments[0], 16) & _C_INT_MASK
    if kind is _SystemCallKind.WAIT:
        return Wait(processes=(first_argument,))
    return Wait(descriptors=(first_argument,))


def are_waits_visible() -> bool:
    """Returns whether ``read_wait`` works on this system."""
    return bool(_kinds_by_number()) and os.access(f"/proc/self/task/{os.getpid()}/syscall", os.R_OK)


@cache
def _kinds_by_number() -> dict[bytes, _SystemCallKind]:
    """Returns the kinds of this machine's system calls, by their numbers as ``/proc`` spells them."""
    is_64_bit = sys.maxsize > 2**32
    if not is_64_bit:
        return {}
    kinds = {}
    for kind, numbers in _NUMBERS.get(os.uname().machine, {}).items():
        for number in numbers:
            kinds[b"%d" % number] = kind
    return kinds


def _read_polled_descriptors(address: int, count: int) -> tuple[int, ...]:
    """Returns the descriptors in the array that was passed to ``poll``. It is read through the kernel, which is safe
    even if the call has returned and the array is freed."""
    if count > MAX_POLLED:
        return ()
    with open("/proc/self/mem", "rb", buffering=0) as memory:  # noqa: PTH123
        array = os.pread(memory.fileno(), count * _POLLFD.size, address)
    if len(array) < count * _POLLFD.size:
        return ()
    return tuple(descriptor for descriptor, _, _ in _POLLFD.iter_unpack(array))
