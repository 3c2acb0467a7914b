"""Flows that wait for many steps. With ``PATIENCE``, each of their waits lingers for so many seconds."""

import os

from sqlalchemy import create_engine

from postroom import AsyncRun, Bury, JobCancelled, Run, StepFailed, flow, job
from postroom.extensions.flows import lingering
from postroom.sqlalchemy import bind

from .acts import folder, gate, note

engine = create_engine(f"sqlite:///{folder()}/application.db")
bind(engine)  # On RabbitMQ, this database has the checkpoints.

TIME_LIMIT = float(os.environ.get("TIME_LIMIT", "300"))

if "PATIENCE" in os.environ:
    lingering.MIN_ROWS = 0
    lingering.PATIENCE_PER_ROW = lingering.MAX_PATIENCE = float(os.environ["PATIENCE"])


def mark(name: str) -> str:
    note("begin", n=name)
    return name


@job("remote", max_attempts=3)
def remote(name: str) -> str:
    mark(name)
    if name == "broken":
        raise Bury("as planned")
    if name == "gated":
        try:
            gate({})
        finally:
            note("end", n=name)
    return name


@flow("child")
def child(run: Run, name: str) -> str:
    return run.step(mark, name)


@flow("plain", timeout=TIME_LIMIT)
def plain(run: Run, names: list[str]) -> list[str]:
    note("replay", n="plain")
    results = []
    try:
        for name in names:
            try:
                if name == "sleep":
                    run.sleep(0.1)
                elif name == "week":
                    run.sleep(days=7)
                elif name == "each":
                    results += run.each(mark, ["first", "second"])
                else:
                    results.append(run.step(child if name == "child" else remote, name))
            except StepFailed as failure:
                results.append(failure.text)
    except JobCancelled:
        run.step(mark, "undo")
        raise
    return results


@flow("awaited", timeout=TIME_LIMIT)
async def awaited(run: AsyncRun, names: list[str]) -> list[str]:
    note("replay", n="awaited")
    results = []
    try:
        for name in names:
            try:
                if name == "sleep":
                    await run.sleep(0.1)
                elif name == "week":
                    await run.sleep(days=7)
                elif name == "each":
                    results += await run.each(mark, ["first", "second"])
                else:
                    results.append(await run.step(child if name == "child" else remote, name))
            except StepFailed as failure:
                results.append(failure.text)
    except JobCancelled:
        await run.step(mark, "undo")
        raise
    return results


def take_turn(run: Run, key: str, action: str) -> str:
    note("replay", n=action)
    if action == "linger":
        run.sleep(minutes=10)
    elif action == "work":
        run.step(gate, {})
    return action


limited = flow("limited", limit=1)(take_turn)
per_key = flow("per_key", limit=1, limit_by="key", concurrency=4)(take_turn)
two_at_once = flow("two_at_once", limit=2, concurrency=4)(take_turn)
one_slot = flow("one_slot", concurrency=1)(take_turn)
fetching_ahead = flow("fetching_ahead", concurrency=1, prefetch=10)(take_turn)
if "TOTAL_LIMIT" in os.environ:  # RabbitMQ refuses it.
    in_total = flow("in_total", limit=1, limit_by="key", total_limit=1)(take_turn)


@flow("recursive", limit=1)
def recursive(run: Run, number: int, children: int) -> int:
    return number + sum(run.step(recursive, child_number, 0) for child_number in range(children))
