"""Flows that the first release can run too. A flow's id is also its payload, and its first word selects what the flow
does between ``charge`` and ``ship``. ``tests/extensions/flows/released.json`` has checkpoints of these functions, so
their names and arguments must not change."""

import os
from dataclasses import dataclass
from functools import partial
from typing import Any

from postroom import Bury, Queue, Retry, Run, StepFailed, assign_queue, flow

ORDERS: Queue[str] = Queue("upgraded", str, backoff=3600)
PARCELS: Queue[str] = Queue("upgraded_parcels", str)
LABELS: Queue[str] = Queue("upgraded_labels", str)

IS_BEFORE = "BEFORE_THE_UPGRADE" in os.environ
"""Some steps fail, or do not finish, until the upgrade."""
PAUSE = 86400.0

effects: list[tuple[str, str]] = []


@dataclass
class Receipt:
    order: str
    cents: int


def note(order: str, what: str) -> str:
    effects.append((order, what))
    return what


def charge(order: str) -> Receipt:
    note(order, "charge")
    return Receipt(order, 700)


def ship(receipt: Receipt) -> None:
    note(receipt.order, "ship")


def reserve(order: str) -> str:
    if IS_BEFORE:
        raise Bury("sold out") if order.startswith("dead") else ConnectionError("the warehouse does not answer")
    return note(order, "reserve")


def decline(order: str) -> None:
    note(order, "decline")
    raise Bury("declined")


def pack(order: str, part: int) -> int:
    if IS_BEFORE and part == 2:
        raise Bury("sold out") if order.startswith("dead") else Retry("later", after=PAUSE)
    note(order, f"pack {part}")
    return part


class Mailer:
    def __init__(self, order: str) -> None:
        self.order = order

    def __call__(self) -> str:
        return note(self.order, "object")

    def send(self, what: str) -> str:
        return note(self.order, what)

    @classmethod
    def greet(cls, order: str) -> str:
        return note(order, "class method")


def wait(run: Run, timeout: float | None) -> Any:
    try:
        return run.wait_for("paid", timeout)
    except TimeoutError:
        return "timed out"


def callables(run: Run, order: str) -> list[Any]:
    def local(what: str) -> str:
        return note(order, what)

    return [
        run.step(partial(note, order, "partial 1")),
        run.step(partial(note, order), "partial 2"),
        run.step(lambda: note(order, "lambda 1")),
        run.step(lambda: note(order, "lambda 2")),
        run.step(local, "local"),
        run.step(Mailer(order).send, "method"),
        run.step(Mailer.greet, order),
        run.step(Mailer(order)),
        run.all(partial(note, order, "all 1"), partial(pack, order, part=1)),
        run.wait_for("paid"),
        run.step(partial(note, order, "partial 3")),
        run.step(lambda: note(order, "lambda 3")),
    ]


def caught(run: Run, order: str) -> list[Any]:
    try:
        run.step(decline, order)
    except StepFailed as failed:
        return [failed.text, run.wait_for("paid")]
    return []


CASES: dict[str, Any] = {
    "sleeps": lambda run, order: run.sleep(PAUSE),
    "waits": lambda run, order: wait(run, None),
    "deadline": lambda run, order: wait(run, PAUSE),
    "early": lambda run, order: [run.sleep(PAUSE), wait(run, None)],
    "loops": lambda run, order: [(wait(run, None), run.step(note, order, f"turn {n}")) for n in range(3)],
    "reminds": lambda run, order: [wait(run, 0.2), run.step(note, order, "remind"), wait(run, PAUSE)],
    "twice": lambda run, order: [wait(run, PAUSE), run.step(note, order, "between"), wait(run, PAUSE)],
    "parallel": lambda run, order: run.each(partial(pack, order), [1, 2, 3]),
    "queue": lambda run, order: run.step(LABELS, order),
    "child": lambda run, order: run.step(PARCELS, order),
    "backoff": lambda run, order: run.step(reserve, order),
    "dead": lambda run, order: run.step(reserve, order),
    "dead_item": lambda run, order: run.each(partial(pack, order), [1, 2, 3]),
    "dead_child": lambda run, order: run.step(PARCELS, order),
    "callables": callables,
    "caught": caught,
}


@flow(ORDERS, concurrency=8)
def sell(run: Run, order: str) -> Any:
    receipt = run.step(charge, order)
    result = CASES[order.partition(".")[0]](run, order)
    run.step(ship, receipt)
    return result


@flow(PARCELS)
def send(run: Run, order: str) -> Any:
    run.step(note, order, "weigh")
    return run.step(reserve, order) if order.startswith("dead") else run.sleep(PAUSE)


@assign_queue(LABELS)
def print_label(order: str) -> str:
    if IS_BEFORE:
        raise Retry("later", after=PAUSE)
    return note(order, "label")
