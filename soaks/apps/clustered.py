"""For the soak ``cluster-loss``: a job for each row. They write down when they start and end."""

import time

from postroom import job
from testbed.apps.record import folder, record

LIMIT = 4


def run_until_released(queue: str, name: str) -> None:
    """Runs for a moment, or until the file ``release`` exists if the name begins with "long"."""
    record(f"start {name}", queue)
    time.sleep(0.2)
    while name.startswith("long") and not (folder() / "release").exists():
        time.sleep(0.05)
    record(f"end {name}", queue)


@job
def first(name: str) -> None:
    run_until_released("first", name)


@job(concurrency=8)
def running(name: str) -> None:
    run_until_released("running", name)


@job
def counted(name: str) -> None:
    run_until_released("counted", name)


@job(order_by="name", concurrency=32)
def keyed(name: str) -> None:
    run_until_released("keyed", name)


@job(limit=LIMIT, concurrency=8)
def limited(name: str) -> None:
    run_until_released("limited", name)


@job
def growing(name: str) -> None:
    run_until_released("growing", name)
