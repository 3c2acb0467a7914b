"""Each kind of call that can be rescheduled, for tests with real workers and with the plugin."""

import os
import time
from pathlib import Path

import sqlalchemy
from sqlalchemy.orm import sessionmaker

from postroom import Run, flow, job
from postroom.sqlalchemy import bind

FOLDER = Path(os.environ["STAGE_FOLDER"])
Session = sessionmaker(sqlalchemy.create_engine(os.environ["TRIALS_DATABASE"]))
bind(Session)


def note(call: str) -> None:
    with (FOLDER / "calls").open("a") as file:
        file.write(f"{call} {time.time()}\n")


def calls() -> list[tuple[str, float]]:
    """Returns each call that has run, with its time."""
    path = FOLDER / "calls"
    lines = path.read_text().splitlines() if path.exists() else []
    return [(call, float(started)) for call, started in map(str.split, lines)]


@job
def plain(call: str) -> None:
    note(call)


@job(keep_results=600)
def kept(call: str) -> None:
    note(call)


@job(once=True)
def once(call: str) -> None:
    note(call)


@job(once=True, keep_results=600)
def once_kept(call: str) -> None:
    note(call)


@job(unique_by=lambda call: "all")
def unique(call: str) -> None:
    note(call)


@flow(keep_results=600)
def steps(run: Run, call: str) -> None:
    run.step(note, call)


@flow
def sleeper(run: Run, call: str) -> None:
    run.step(note, call)
    run.sleep(3600)
