"""Jobs whose state an operator looks up. A payment fails until the test creates the file ``repaired``."""

import os
import time
from pathlib import Path

from postroom import Run, flow, job


def _is_repaired() -> bool:
    return (Path(os.environ["STAGE_FOLDER"]) / "repaired").exists()


def _transfer() -> None:
    if not _is_repaired():
        raise ConnectionError("the bank is down")


@job("pay", max_attempts=1, search_by=["order"])
def pay(order: int) -> None:
    _transfer()


if not os.environ.get("POSTROOM_BROKER", "").startswith("amqp"):  # RabbitMQ alone cannot store flows.

    @flow("payout", max_attempts=1)
    def payout(run: Run, order: int) -> None:
        run.step(_transfer)


@job("remind", search_by=["order"])
def remind(order: int) -> None:
    pass


@job("reconcile", search_by=["order"], unique_by="customer")
def reconcile(order: int, customer: int) -> None:
    pass


@job("settle", limit=1)
def settle() -> None:
    while not _is_repaired():
        time.sleep(0.02)
