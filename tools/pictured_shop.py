"""The shop in the manual's picture of the dashboard. Its jobs sleep instead of working."""

import itertools
import math
import random
import time
from functools import partial

from postroom import Queue, Run, Tick, assign_queue, flow, job


def _work(seconds: float) -> None:
    time.sleep(seconds * random.lognormvariate(0, 0.5))


@job(search_by=["order"], backoff=40, concurrency=2)
def charge_card(order: int, cents: int) -> None:
    _work(0.3)
    if random.random() < 0.06:
        raise TimeoutError("the payment service did not answer")


@job
def send_receipt(order: int, email: str) -> None:
    _work(0.1)


@job
def send_sms(phone: str, text: str) -> None:
    _work(0.2)


@job(max_attempts=1)
def print_label(order: int, country: str) -> None:
    _work(0.2)
    if country == "CH":
        raise ValueError("the customs declaration is missing")


@job(concurrency=2)
def export_orders(customer: int, format: str) -> None:
    _work(15)


@job
def remind_of_cart(email: str) -> None:
    _work(0.1)


@assign_queue("sync_stock", every="1m")
def sync_stock(tick: Tick) -> None:
    _work(2)


def pack(order: int) -> None:
    _work(1)


def write_invoice(order: int) -> None:
    _work(0.4)


def book_parcel(order: int) -> None:
    if order == 4704:
        raise ConnectionError("the carrier refused the connection")


@flow(Queue("fulfil_order", int, max_attempts=1))
def fulfil_order(run: Run, order: int) -> None:
    run.all(partial(pack, order), partial(write_invoice, order))
    run.step(book_parcel, order)
    run.sleep(minutes=2)


def sell() -> None:
    """Places orders until the process is stopped."""
    for order in itertools.count(4700):
        email = f"{random.choice(['ada', 'grace', 'alan', 'edsger'])}@example.com"
        charge_card.enqueue(order, random.randrange(900, 20_000))
        send_receipt.enqueue(order, email)
        print_label.enqueue(order, "CH" if order % 100 in (1, 5, 6) else "DE")
        if order % 4 == 0:
            fulfil_order.with_options(job_id=f"order-{order}").enqueue(order)
            send_sms.enqueue("+1 202 555 0143", f"Order {order} is on its way")
        if order % 20 == 0:
            export_orders.enqueue(order % 97, "csv")
            remind_of_cart.with_options(delay=86_400).enqueue(email)
        time.sleep(1 + 0.4 * math.sin(order / 50))
