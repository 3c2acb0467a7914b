"""Flows with many parallel steps, for the tests of what a pause and a few bad items look like."""

import time

from postroom import Run, flow, job

started: list[int] = []


def pay(number: int) -> None:
    started.append(number)
    time.sleep(5)


@job("transfer", concurrency=1)
def transfer(number: int) -> None:
    pay(number)


@job("invoice", max_attempts=2, backoff=[30])
def invoice(is_bad: bool) -> None:
    if is_bad:
        raise ValueError("no address")


@flow("payroll")
def payroll(run: Run, count: int, has_own_queue: bool) -> None:
    run.each(transfer if has_own_queue else pay, list(range(count)))
