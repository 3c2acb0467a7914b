"""For the soak ``limits``: each event writes down when it begins and ends."""

import os
import time

from msgspec import Struct

from postroom import Queue, assign_queue
from testbed.apps.record import record


class Order(Struct):
    customer: str
    number: int


calls = Queue("calls", int, rate="100/s")
orders = Queue("orders", Order, limit=2, limit_by="customer")


@assign_queue(calls, concurrency=4)
def call(number: int) -> None:
    record(f"call {number} {time.monotonic():.4f}", "calls")
    time.sleep(0.005)


@assign_queue(orders, concurrency=16)
def handle(order: Order) -> None:
    record(f"begin {order.customer} {order.number} {time.monotonic():.4f} {os.getppid()}")
    time.sleep(0.02)
    record(f"end {order.customer} {order.number} {time.monotonic():.4f} {os.getppid()}")
