"""Type-checking samples for flows. Exactly the lines that are marked as refused must fail."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import assert_type

from postroom import AsyncRun, Queue, Run, flow, notify_flow


def price(order: int) -> int:
    return order


async def fetch(url: str) -> bytes:
    return url.encode()


@flow("orders")
def sell(run: Run, order: int) -> int:
    run.sleep(datetime.now(UTC))
    run.step(price, "7")  # refused
    return run.options(max_attempts=1).step(price, order) + sum(run.each(price, [order]))


@flow("agents")
async def agent(run: AsyncRun, url: str) -> int:
    page: bytes = await run.step(fetch, url)
    pages = await run.each(fetch, [url])
    pages[0].decode()
    await run.step(fetch, 7)  # refused
    return len(page) + len(pages) + await run.options(name="price").step(price, 7)


@flow
def typed_waits(run: Run) -> None:
    assert_type(run.wait_for("paid", type=int), int)
    assert_type(run.wait_for("paid", 60, type=list[str]), list[str])
    run.wait_for("paid", type=int | None)
    run.wait_for("paid").anything()


@flow
async def async_typed_waits(run: AsyncRun) -> None:
    assert_type(await run.wait_for("paid", timeout=60, type=int), int)


@flow
def nightly(run: Run) -> list[str]:
    return [str(run.step(price, 1))]


@flow(queue=Queue("refunds", int), timeout=60)
def refund(run: Run, order: int) -> int:
    """A flow remains a function, which another may call."""
    plain: Callable[[Run, int], int] = sell
    return plain(run, order) + sell(run, order=order) + sell(run=run, order=order) + len(sell.__name__)


@flow(timeout=b"soon")  # refused
def wrong_option(run: Run) -> None: ...


async def calls() -> None:
    flow_id = sell.enqueue(7)
    assert_type(flow_id, str)
    assert_type(sell.result(flow_id), int)
    assert_type(await agent.aresult(await agent.with_options(delay=1).aenqueue(url="/")), int)
    assert_type(nightly.result(nightly.enqueue()), list[str])
    notify_flow(sell, flow_id, "paid")

    sell.enqueue("7")  # refused
    sell.enqueue()  # refused
    nightly.enqueue(1)  # refused
    await agent.with_options(delay=1).aenqueue(7)  # refused
