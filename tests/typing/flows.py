"""What the types of flows accept, and what they refuse: the lines that say so, and no others."""

from datetime import UTC, datetime

from postroom import AsyncRun, Run, flow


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
