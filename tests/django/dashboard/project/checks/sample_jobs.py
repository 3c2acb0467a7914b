"""The queue and the flows that the dashboard's tests look at."""

from functools import partial
from typing import Any

import pytest

from postroom import Bury, Queue, Run, assign_queue, current_job, flow, queue_json_publish

failing: list[str] = []
sent: list[object] = []

orders = Queue("orders", str, max_attempts=1)


@assign_queue(orders)
def order(text: str) -> None:
    if text.startswith("unknown"):
        raise LookupError(f"no customer {text}")
    if text.startswith("refused"):
        raise Bury(text)


def charge(order: str) -> str:
    return f"{order} has paid"


def pack(order: str) -> None:
    if failing:
        raise Bury("sold out") from LookupError(failing[0])


@flow("parcels")
def send(run: Run, order: str) -> None:
    run.step(charge, order)
    sent.append(run.wait_for("<i>address"))
    run.step(pack, order)


def quote(order: str) -> None:
    sent.append(f"a quote for {order}")


@flow("offers")
def offer(run: Run, order: str) -> None:
    run.step(partial(quote, order))
    current_job().progress(1, 4, "the <quote> is out")
    sent.append(run.wait_for_any("accepted", "<declined>", timeout=3600))


@pytest.fixture
def offered(postroom: Any) -> str:
    """Starts a flow that waits for one of two notifications, and returns the URL of its page."""
    sent.clear()
    queue_json_publish("offers", "ada", event_id="offer-1")
    postroom.drain(timeouts=False)
    return "/queues/queue/offers/flow/?id=offer-1"


@pytest.fixture
def parcel(postroom: Any) -> str:
    """Starts a flow that waits for a notification and then fails, and returns its id."""
    failing[:] = ["no parcel <b> for ada"]
    event_id = queue_json_publish("parcels", "ada", event_id="parcel/7&8")
    postroom.drain()
    return event_id
