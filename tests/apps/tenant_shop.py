"""A shop whose tenants choose the same ids, for tests with real workers and with the plugin."""

import os
import time
from pathlib import Path

import sqlalchemy
from sqlalchemy.orm import sessionmaker

from postroom import Run, Schedules, current_job, flow, idempotency_key, job, write_output
from postroom.sqlalchemy import bind

FOLDER = Path(os.environ["STAGE_FOLDER"])
Session = sessionmaker(sqlalchemy.create_engine(os.environ["SHOP_DATABASE"]))
bind(Session)
schedules = Schedules()


def note(call: str) -> str:
    line = f"{current_job().headers.get('tenant', '-')}:{call}"
    with (FOLDER / "calls").open("a") as file:
        print(line, file=file)
    return line


def calls() -> list[str]:
    """Returns the tenant and the argument of each call that has run, in alphabetical order."""
    path = FOLDER / "calls"
    return sorted(path.read_text().split()) if path.exists() else []


@job
def plain(call: str) -> None:
    note(call)


@job(max_attempts=1)
def endless(call: str) -> None:
    note(call)
    try:
        while True:
            time.sleep(0.01)
    finally:
        note("stopped")


@job(keep_results=600)
def kept(call: str) -> str:
    write_output(call)
    return note(call)


@job(once=True, keep_results=600)
def once(call: str) -> str:
    return note(call)


@job(queue="shared", keep_results=600)
def in_shared_queue(call: str) -> str:
    return note(call)


@job
def parent(call: str) -> None:
    plain.with_options(job_id="child").enqueue(call)


@flow
def sell(run: Run, call: str) -> str:
    return run.step(note, call)


@flow
def approve(run: Run, call: str) -> str:
    run.step(note, call)
    return run.step(note, run.wait_for("answer"))


@flow
def charge(run: Run) -> str:
    return run.step(idempotency_key)
