"""A worker that starts a process in each way that Python has, and notes what that process has inherited."""

import asyncio
import multiprocessing
import os
import subprocess
import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path

from postroom import assign_queue

from .acts import note

HOW = ("subprocess", "shell", "asyncio", "os.fork", "fork", "spawn", "forkserver")
LINES = ("SigBlk", "SigIgn", "SigCgt", "Umask")
RESERVED = 0b11 << 31
"""The signals 32 and 33, which glibc uses for threads and no program can change."""


def state() -> dict[str, str]:
    """What this process does with each signal, and its umask, as Linux tells it."""
    return state_in(Path("/proc/self/status").read_text())


def state_in(status: str) -> dict[str, str]:
    fields = (line.partition(":") for line in status.splitlines())
    status_fields = {name: value.strip() for name, _, value in fields if name in LINES}
    masks = {name: hex(int(mask, 16) & ~RESERVED) for name, mask in status_fields.items() if name.startswith("Sig")}
    return status_fields | masks


def send(pipe: Connection) -> None:
    pipe.send(state())


def inherited(how: str) -> dict[str, str]:
    """The state of a child that is started in this way."""
    if how == "subprocess":
        return state_in(subprocess.run(["cat", "/proc/self/status"], stdout=subprocess.PIPE, text=True).stdout)
    if how == "shell":
        output = os.popen("cat /proc/self/status; echo Umask: $(umask) $(ls /proc/self/fd | wc -l)").read()
        return state_in(output)
    if how == "asyncio":
        return asyncio.run(by_asyncio())
    ours, theirs = multiprocessing.Pipe()
    if how == "os.fork":
        child = os.fork()
        if child == 0:
            send(theirs)
            os._exit(0)
        os.waitpid(child, 0)
    else:
        process = multiprocessing.get_context(how).Process(target=send, args=(theirs,))
        process.start()
        process.join()
    return ours.recv()


async def by_asyncio() -> dict[str, str]:
    child = await asyncio.create_subprocess_exec("cat", "/proc/self/status", stdout=subprocess.PIPE)
    output, _ = await child.communicate()
    return state_in(output.decode())


def terminated(how: str) -> int:
    """The exit status of a child that is told to end while it works."""
    if how == "subprocess":
        child = subprocess.Popen(["sleep", "60"])
        child.terminate()
        return child.wait()
    process = multiprocessing.get_context(how).Process(target=time.sleep, args=(60,))
    process.start()
    process.terminate()
    process.join()
    assert process.exitcode is not None
    return process.exitcode


def look() -> None:
    note("children", inherited={how: inherited(how) for how in HOW})
    note("terminated", statuses=[terminated(how) for how in ("subprocess", "fork", "spawn", "forkserver")])


@assign_queue("starts", timeout=20)
def starts(event: int) -> None:
    look()


@assign_queue("neighbour", timeout=20)
def neighbour(event: int) -> None:
    look()


@assign_queue("starts_in_tasks", timeout=20)
async def starts_in_tasks(event: int) -> None:
    await asyncio.to_thread(look)


if __name__ == "__main__":
    look()
    sys.exit()
