"""Queues for ``process_queue --until-empty``."""

import os
import sqlite3
import time
from contextlib import closing

from postroom import BatchWorker, Queue, Run, Tick, Worker, assign_queue, configure, flow, queue_json_publish

from .acts import Act, act, folder, note

if "DIES" in os.environ:
    os._exit(3)


def outbox() -> sqlite3.Connection:
    return sqlite3.connect(folder() / os.environ.get("SHOP", "shop.db"))


configure(outbox="tests.apps.one_off:outbox")

assign_queue(Queue("plain", Act, backoff=3000))(act)
assign_queue(Queue("fragile", Act, backoff=0.001, max_crashes=2))(act)
assign_queue(Queue("limited", Act, rate="2/s"))(act)
assign_queue(Queue("by_key", Act, rate="100/s", limit_by="key"))(act)
assign_queue(Queue("ordered", Act, order_by="key", backoff=200))(act)


@assign_queue(Queue("batches", Act), batch_seconds=1.5)
class Batches(BatchWorker[Act]):
    def consume_batch(self, events: list[Act]) -> None:
        for event in events:
            note("end", n=event["n"])


@assign_queue(Queue("chain", Act))
def chain(event: Act) -> None:
    """Publishes the next event after a while: directly, and then through the outbox."""
    time.sleep(0.6)
    note("end", n=event["n"])
    if event["n"] == "first":
        queue_json_publish("chain", {"n": "directly"})
    else:
        with closing(outbox()) as connection, connection:
            queue_json_publish("plain", {"n": "through the outbox"}, connection=connection)


def double(number: int) -> int:
    return 2 * number


@flow("sums")
def sums(run: Run, numbers: list[int]) -> None:
    note("end", n=sum(run.each(double, numbers)))


@assign_queue("ticks", every=1)
def tick(event: Tick) -> None:
    time.sleep(1.2)
    note("end", n="tick")


@assign_queue(Queue("broken", Act))
class Broken(Worker[Act]):
    def start(self) -> None:
        raise ConnectionError("no answer from its server")

    def consume(self, event: Act) -> None:
        act(event)
