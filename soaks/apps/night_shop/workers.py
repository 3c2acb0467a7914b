"""The shop's queues and workers. They sleep instead of working, so that the load stays light."""

import random
import time
from dataclasses import dataclass

from postroom import Queue, Run, Tick, assign_queue, flow, send_event

from .world import holds


@dataclass(frozen=True)
class Export:
    customer: int


class PaymentError(Exception):
    pass


class MailRefused(Exception):
    pass


_indexed: list[bytes] = []


@assign_queue(Queue("payments", int, max_attempts=25))
def charge(order: int) -> None:
    time.sleep(0.02)
    if random.random() < (0.4 if holds("payment service fails") else 0.02):
        raise PaymentError(f"HTTP 503 from the payment service for order {order}")


@assign_queue(Queue("thumbnails", int))
def resize(picture: int) -> None:
    time.sleep(0.2)


@assign_queue(Queue("invoices", int))
def write_invoice(order: int) -> None:
    time.sleep(2.0 if holds("tax service is slow") else 0.05)


@assign_queue(Queue("exports", Export, limit=1, limit_by="customer"), concurrency=4)
def export(event: Export) -> None:
    time.sleep(0.3)


@assign_queue(Queue("newsletters", int))
def send_newsletter(customer: int) -> None:
    time.sleep(0.01)


@assign_queue(Queue("search_index", int))
def index(product: int) -> None:
    if not holds("index leaks"):
        _indexed.clear()
    elif len(_indexed) < 600:
        _indexed.append(b"x" * 600_000)


@assign_queue(Queue("mails", str, max_attempts=1))
def send_mail(address: str) -> None:
    if address.endswith(".invalid"):
        raise MailRefused(f"550 no such mailbox: {address}")
    if "@" not in address:
        raise ValueError("the address has no domain")


@assign_queue(Queue("digests", int))
def send_digest(customer: int) -> None:
    """Runs on a schedule in the database."""


@assign_queue("stock", every="20s", timeout=None)
def count_stock(tick: Tick) -> None:
    while holds("warehouse hangs"):
        time.sleep(0.5)


@assign_queue(Queue("reports", int), timeout=3600, dedicated=True)
def write_report(month: int) -> None:
    time.sleep(1)
    while holds("reports take long"):
        time.sleep(0.5)


def ship(order: int) -> None:
    send_event({"shipped": order}, to="staff")


@flow("orders")
def sell(run: Run, order: int) -> None:
    run.wait_for("paid")
    run.step(ship, order)
