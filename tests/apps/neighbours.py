"""Workers that depend on their thread. Each works with one queue, so each must with any number of them."""

import asyncio
import signal
import sqlite3
import threading
from contextvars import ContextVar
from decimal import getcontext

from postroom import BatchWorker, Queue, Worker, assign_queue

from .acts import folder, gate, note

getcontext().prec = 5
site: ContextVar[str] = ContextVar("site")
site.set("shop")
opened_by_import = sqlite3.connect(":memory:")
of_thread = threading.local()
of_thread.site = "shop"


@assign_queue("opens_in_start")
class OpensInStart(Worker[int]):
    def start(self) -> None:
        self.cache = sqlite3.connect(folder() / "cache.db")
        self.thread = threading.get_ident()

    def consume(self, event: int) -> None:
        self.cache.execute("SELECT 1")
        assert (site.get(), getcontext().prec) == ("shop", 5)
        note("end", n="opens_in_start")

    def stop(self) -> None:
        self.cache.close()
        note("stop", same=threading.get_ident() == self.thread)


@assign_queue("opens_in_start_for_batches", batch_seconds=0.01)
class OpensInStartForBatches(BatchWorker[int]):
    def start(self) -> None:
        self.cache = sqlite3.connect(folder() / "cache.db")

    def consume_batch(self, events: list[int]) -> None:
        self.cache.execute("SELECT 1")
        note("end", n="opens_in_start_for_batches")


@assign_queue("signals")
def signals(event: int) -> None:
    if event == 2:
        note("begin", n="signals")
        gate({})
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    note("end", n="signals")


@assign_queue("signals_in_start")
class SignalsInStart(Worker[int]):
    def start(self) -> None:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)

    def consume(self, event: int) -> None:
        note("end", n="signals_in_start")


@assign_queue("connection_of_import")
def connection_of_import(event: int) -> None:
    opened_by_import.execute("SELECT 1")
    note("end", n="connection_of_import")


@assign_queue("attribute_of_thread")
def attribute_of_thread(event: int) -> None:
    assert of_thread.site == "shop"
    note("end", n="attribute_of_thread")


@assign_queue("handles_in_loop")
def handles_in_loop(event: int) -> None:
    async def handle() -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, int)

    asyncio.run(handle())
    note("end", n="handles_in_loop")


@assign_queue(Queue("quotes", str, max_attempts=1))
def quotes(text: str) -> None:
    note("begin", n="quotes")
    raise ValueError(text)
