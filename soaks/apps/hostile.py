"""Four kinds of worker that do whatever breaks what runs them, if an event says so.

HOSTILE_LOOP=uvloop has the async worker run on uvloop; HOSTILE_PATCH=1 has gevent replace Python's threads.
"""

import asyncio
import ctypes
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from postroom import BatchWorker, Queue, assign_queue, current_event, current_events
from testbed.apps.record import folder

if os.environ.get("HOSTILE_PATCH"):
    from gevent import monkey

    monkey.patch_all()
if os.environ.get("HOSTILE_LOOP") == "uvloop":
    import uvloop

    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())

Act = dict[str, str]
OPTIONS: dict[str, Any] = {"backoff": 0.1, "max_attempts": 5, "max_crashes": 2}

single: Queue[Act] = Queue("hostile-single", Act, **OPTIONS)
threads: Queue[Act] = Queue("hostile-threads", Act, **OPTIONS)
tasks: Queue[Act] = Queue("hostile-tasks", Act, **OPTIONS)
batches: Queue[Act] = Queue("hostile-batches", Act, **OPTIONS)


def done(event_id: str) -> None:
    """Writes it down. A worker may have closed the file, so it is opened each time."""
    fd = os.open(folder() / "effects", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(fd, f"{event_id}\n".encode())
    os.close(fd)


class Unreadable(Exception):
    """A proxy whose ``__init__`` forgot the attribute to which it delegates."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


def fails(error: BaseException) -> None:
    raise error


def syntax_error() -> None:
    where: Any = ("page.tmpl", 1, 1, b"{% if %}")
    raise SyntaxError("no text but bytes", where)


def fork(child: Callable[[], object]) -> None:
    """The child does this and returns to whoever called consume."""
    pid = os.fork()
    if pid == 0:
        child()
    else:
        os.waitpid(pid, 0)


def leave_a_fork() -> None:
    if os.fork() == 0:
        time.sleep(600)


def noise() -> None:
    lines = ("x" * 999 + "\n") * 1000
    for _ in range(30):
        sys.stdout.write(lines)
        sys.stderr.write(lines)


def greenlets() -> None:
    import gevent

    gevent.joinall([gevent.spawn(gevent.sleep, 0.01) for _ in range(3)], raise_error=True)


ANYWHERE: dict[str, Callable[[], object]] = {
    "unreadable exception": lambda: fails(Unreadable("no inner")),
    "unprintable exception": lambda: fails(Unprintable()),
    "syntax error of bytes": syntax_error,
    "sys.exit": lambda: sys.exit(3),
    "os._exit": lambda: os._exit(3),
    "segfault": lambda: ctypes.string_at(0),
    "fork that returns": lambda: fork(lambda: None),
    "fork that exits": lambda: fork(lambda: sys.exit(3)),
    "fork left behind": leave_a_fork,
    "process left behind": lambda: subprocess.Popen(["sleep", "600"]),
    "closed descriptors": lambda: os.closerange(3, 256),
    "blocked signals": lambda: signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()),
    "thread that never ends": lambda: threading.Thread(target=time.sleep, args=(600,)).start(),
    "stopped process": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    "never returns": lambda: time.sleep(600),
    "greenlets": greenlets,
}
ONCE: dict[str, Callable[[], object]] = {"60 MB of output": noise}
ON_THE_LOOP: dict[str, Callable[[], object]] = {
    "cancels all tasks": lambda: [task.cancel() for task in asyncio.all_tasks()],
    "stops the loop": lambda: asyncio.get_running_loop().stop(),
    "sys.exit in a callback": lambda: asyncio.get_running_loop().call_soon(sys.exit),
}
ACTS: dict[str, Callable[[], object]] = {**ANYWHERE, **ONCE, **ON_THE_LOOP, "good": lambda: None}


def act(event: Act) -> None:
    ACTS[event["do"]]()
    done(current_event().id)


@assign_queue(single, timeout=2)
def in_the_main_thread(event: Act) -> None:
    act(event)


@assign_queue(threads, timeout=2, concurrency=4)
def in_threads(event: Act) -> None:
    act(event)


@assign_queue(tasks, timeout=2, concurrency=8)
async def in_tasks(event: Act) -> None:
    await asyncio.sleep(0.001)
    act(event)


@assign_queue(batches, timeout=2, batch_size=50, batch_seconds=0.1)
class InBatches(BatchWorker[Act]):
    def consume_batch(self, events: list[Act]) -> None:
        for event in events:
            ACTS[event["do"]]()
        for each in current_events():
            done(each.id)
