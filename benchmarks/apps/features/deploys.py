"""Work that stays stored during a deploy: calls that wait for their rate, and flows that wait for a notification."""

from datetime import datetime

from postroom import Run, flow, job
from testbed.apps.record import record


@job(rate="20/s")
def remind(customer: int, subject: str, due: datetime) -> None:
    pass


def charge(order: int) -> str:
    return f"payment {order}"


def reserve(order: int, payment: str) -> list[int]:
    return [order, len(payment)]


def confirm(order: int) -> None:
    record(str(order))


@flow
def fulfil(run: Run, order: int) -> None:
    payment = run.step(charge, order)
    run.step(reserve, order, payment)
    run.step(confirm, order)
    run.wait_for("delivered")
