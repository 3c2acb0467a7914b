"""Flows whose steps write to the broker's own PostgreSQL database. Most pause at the gate "before" ahead of their
write, and at the gate "after" behind it."""

import os
from contextlib import contextmanager

import psycopg

from postroom import AsyncRun, Bury, Drop, JobCancelled, Queue, Run, assign_queue, current_event, flow
from postroom.extend import Extension, current

from .acts import folder, gate, note


def connect():
    return psycopg.connect(os.environ["POSTROOM_BROKER"], target_session_attrs="primary", prepare_threshold=None)


def pause(name):
    note(name, n=current_event().id)
    gate({"gate": name})


def write(name):
    with connect() as connection:
        connection.execute("INSERT INTO effects VALUES (%s)", [name])


def write_slowly(name):
    pause("before")
    write(name)
    pause("after")


def drop_unless_written(name):
    pause("after")
    with connect() as connection:
        if not connection.execute("SELECT 1 FROM effects WHERE name = %s", [name]).fetchall():
            raise Drop("the row is gone")


writes = Queue("writes", str)
assign_queue(writes, keep_results=600)(write_slowly)

buried_once = Queue("buried_once", str)


@assign_queue(buried_once)
def bury_once(name):
    if (marker := folder() / "buried").exists():
        write_slowly(name)
    else:
        marker.touch()
        raise Bury("this is the first run")


class SlowBurials(Extension):
    @contextmanager
    def around_burial(self):
        note("burying", n=1)
        gate({"gate": "burial"})
        try:
            yield
        finally:
            note("buried", n=1)


current().extensions.install(SlowBurials())


@flow("flows", concurrency=20)
def plain(run: Run, case: str):
    match case:
        case "within a step":
            return run.step(write_slowly, case)
        case "within an item":
            return run.each(write_slowly, [case])
        case "within a worker":
            return run.each(writes, [case])
        case "within a burial":
            return run.each(buried_once, [case])
        case "within a child":
            return run.each(children, [case])
    run.step(pause, "before")
    run.step(write, case)
    match case:
        case "before a step":
            run.step(pause, "after")
        case "before a drop":
            run.step(drop_unless_written, case)
        case "before a sleep":
            pause("after")
            run.sleep(0.1)
        case "before the end":
            pause("after")
    return None


children = Queue("children", str)


@flow(children)
def child(run: Run, case: str):
    run.step(write_slowly, case)


@flow("payments")
def await_payment(run: Run, order: str):
    try:
        run.wait_for("paid", timeout=3600)
    except JobCancelled:
        run.step(write, "released")
        raise
    run.step(write, "shipped")


@flow("async_flows", concurrency=20)
async def asynchronous(run: AsyncRun, case: str):
    if case == "within an async item":
        await run.each(write_slowly, [case])
    else:
        await run.step(write_slowly, case)
