"""The shop's jobs, and the flows that have several steps."""

import os
import random
import time
from functools import partial

from postroom import Bury, Queue, Run, StepFailed, flow, job

from .world import BAD_RELEASE, holds


@job(max_attempts=25)
def post_to_ledger(order: int) -> None:
    if holds("ledger's token is revoked"):
        raise PermissionError("HTTP 401 from the ledger")


@job(queue="crm", max_attempts=25)
def update_contact(customer: int) -> None:
    time.sleep(0.02)


@job(queue="crm", max_attempts=25)
def update_company(company: int) -> None:
    if holds("companies have a new field"):
        raise ValueError("HTTP 422 from the CRM")


@job(queue="notices")
def notify_of_delivery(order: int) -> None:
    time.sleep(0.4)


@job(queue="notices")
def notify_of_price(customer: int) -> None:
    time.sleep(0.4)


@job
def send_login_code(customer: int) -> None:
    time.sleep(2.0 if holds("text messages are slow") else 0.3)


@job(max_attempts=25)
def print_label(order: int) -> None:
    time.sleep(0.1)
    if holds(f"{os.environ['SHOP_PROGRAM']} cannot reach the printer"):
        raise ConnectionError("no route to the printer")


@job(max_attempts=25)
def quote_shipping(cart: int) -> None:
    time.sleep(0.1)
    if os.environ["POSTROOM_RELEASE"] == BAD_RELEASE:
        raise KeyError("zone")


@job
def fetch_catalog(supplier: int) -> None:
    time.sleep(0.1)
    while holds("supplier hangs"):
        time.sleep(0.5)


@job
def send_receipt(order: int) -> None:
    time.sleep(0.02)


@job(dedicated=True)
def archive_year(year: int) -> None:
    """Has a consumer only while it has events."""


def take_deposit(rental: int) -> None:
    time.sleep(0.02)


def book_courier(rental: int) -> None:
    if holds("courier refuses") or random.random() < 0.02:
        raise Bury("HTTP 410 from the courier")


def refund(number: int) -> None:
    time.sleep(0.02)


@flow("rentals")
def rent(run: Run, rental: int) -> None:
    run.step(take_deposit, rental)
    run.sleep(seconds=2)
    try:
        run.step(book_courier, rental)
    except StepFailed:
        run.step(refund, rental)


def restock(parcel: int) -> None:
    time.sleep(0.02)


def write_credit_note(parcel: int) -> None:
    if holds("template is missing"):
        raise FileNotFoundError("no such template")


@flow(Queue("returns", int, max_attempts=2))
def take_back(run: Run, parcel: int) -> None:
    run.all(partial(restock, parcel), partial(refund, parcel))
    run.step(write_credit_note, parcel)
