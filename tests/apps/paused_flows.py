"""Flows whose steps wait at gates, so that a test can pause them at a known place."""

import time

from sqlalchemy import create_engine

from postroom import AsyncRun, Retry, Run, current_event, flow, job
from postroom.core.runtime.attempt import current_attempt
from postroom.sqlalchemy import bind

from .acts import folder, gate, note

engine = create_engine(f"sqlite:///{folder()}/application.db")
bind(engine)  # On RabbitMQ, this database has the checkpoints.


def gated(name: str) -> None:
    note("begin", n=name, attempt=current_event().attempt)
    gate({})


def until_warned(name: str) -> None:
    mark(name)
    while not current_attempt().may_be_paused():
        time.sleep(0.005)


def mark(name: str) -> None:
    note("begin", n=name, attempt=current_event().attempt)


@flow("plain", max_attempts=1)
def plain(run: Run, name: str):
    run.step(gated, f"{name} 1")
    run.step(mark, f"{name} 2")


@flow("awaited", max_attempts=1)
async def awaited(run: AsyncRun, name: str):
    await run.step(gated, f"{name} 1")
    await run.step(mark, f"{name} 2")


@job("ordered", order_by="name")
def ordered(name: str) -> None:
    is_first = not (folder() / "gate").exists()
    gated(name)
    if is_first:
        raise Retry("once more", after=0)


@flow("tenants", limit_by="name", limit=2)
def tenants(run: Run, name: str):
    run.step(until_warned if name == "a" else gated, f"{name} 1")
    run.step(mark, f"{name} 2")


@job("transfer", max_attempts=1)
def transfer(name: str) -> None:
    mark(name)


@flow("grandchild")
def grandchild(run: Run, name: str):
    run.step(gated, f"{name} 1")
    run.step(mark, f"{name} 2")
    run.step(transfer, f"{name} 3")


@flow("child")
async def child(run: AsyncRun, name: str):
    await run.step(grandchild, name)


@flow("payouts")
def payouts(run: Run, name: str):
    run.step(child, name)


@job("ahead", concurrency=1)
def ahead(name: str) -> None:
    if name == "gated":
        gated(name)
    else:
        mark(name)
