"""Queues for a shared pool."""

import asyncio
import signal
import sqlite3
import threading
from typing import Any

from postroom import BatchWorker, Queue, Worker, assign_queue, job

from .acts import ACTS, Act, act, folder, note

note("import")


def queue(name: str) -> Queue[Act]:
    return Queue(name, Act, backoff=0.02, max_attempts=1, max_crashes=1)


def declare_job(name: str, **options: Any) -> None:
    """Declares a job, which may use the whole pool. The handlers below get only what they declare."""

    @job(name, backoff=0.02, max_attempts=1, max_crashes=1, **options)
    def run(do: str = "ok", n: int | str | None = None, seconds: float = 0, gate: str = "gate") -> None:
        act({"do": do, "n": n, "seconds": seconds, "gate": gate})


declare_job("first")
declare_job("second")
declare_job("videos", timeout=3600)
declare_job("hurried", timeout=0.2)
declare_job("once_each", recycle_events=1)
assign_queue(queue("pairs"), concurrency=2)(act)
assign_queue(queue("apart"), dedicated=True)(act)
assign_queue(queue("thrice_each"), recycle_events=3, concurrency=2)(act)


async def act_async(event: Act) -> None:
    note("begin", n=event.get("n"), loop=id(asyncio.get_running_loop()))
    if event.get("do") == "block":
        ACTS["sleep"](event)
    elif event.get("do") == "block later":
        asyncio.get_running_loop().call_later(0.05, lambda: (note("blocked"), ACTS["sleep"](event)))
    else:
        await asyncio.to_thread(ACTS[event.get("do", "ok")], event)
    note("end", n=event.get("n"))


ASYNC = [f"async_{number}" for number in range(12)]
for name in ASYNC:
    assign_queue(queue(name))(act_async)


@assign_queue(queue("bound"))
class Bound(Worker[Act]):
    def start(self) -> None:
        self.connection = sqlite3.connect(":memory:")

    def consume(self, event: Act) -> None:
        self.connection.execute("SELECT 1")
        act(event)


@assign_queue(queue("batches"), batch_seconds=0.01)
class Batches(BatchWorker[Act]):
    def consume_batch(self, events: list[Act]) -> None:
        for event in events:
            note("begin", n=event.get("n"))
            ACTS[event.get("do", "ok")](event)
            note("end", n=event.get("n"))


@assign_queue(queue("deaf"))
def take_no_signals(event: Act) -> None:
    """Waits in C for a lock of SQLite, without the GIL."""
    note("begin", n=event["n"])
    sqlite3.connect(folder() / "locked.db", timeout=120).execute("BEGIN IMMEDIATE")
    note("end", n=event["n"])


@assign_queue(queue("alarms"))
def set_alarm(event: Act) -> None:
    signal.signal(signal.SIGALRM, lambda *_: None)
    note("end", n=event["n"], thread=threading.current_thread().name)
