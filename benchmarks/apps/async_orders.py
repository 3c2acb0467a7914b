"""An application with async SQLAlchemy on asyncpg, whose job reads a row and saves it.

ORDERS_SETTINGS names the system that runs the jobs. As a program, this is the publisher, which talks like
``benchmarks.apps.orders.publisher``.
"""

import asyncio
import json
import os
import sys
import time

from sqlalchemy import func, insert, select, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

SETTINGS = json.loads(os.environ["ORDERS_SETTINGS"])
SYSTEM, CONCURRENCY = SETTINGS["SYSTEM"], SETTINGS["CONCURRENCY"]
URL = "postgresql://{USER}:{PASSWORD}@{HOST}:{PORT}/{NAME}".format(**SETTINGS["DATABASES"]["default"])
LONGEST = 60.0

engine = create_async_engine(URL.replace("postgresql", "postgresql+asyncpg"), pool_size=CONCURRENCY + 1)
Session = async_sessionmaker(engine)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    runs: Mapped[int] = mapped_column(default=0)
    done: Mapped[float | None]


async def work(pk: int) -> None:
    async with Session.begin() as session:
        order = await session.get_one(Order, pk)
        order.runs += 1
        order.done = time.time()


async def start() -> None:
    """Prepares the system's tables and the publisher's connections."""


async def stop() -> None:
    """Closes them."""


async def send(pk: int) -> None:
    """Publishes a job. The plain loop has no queue."""


if SYSTEM == "postroom":
    from postroom import configure, job
    from postroom.sqlalchemy import bind

    configure(broker=URL)
    bind(Session)
    send = job(concurrency=CONCURRENCY)(work).aenqueue

elif SYSTEM == "saq":
    import saq

    async def with_context(context: object, pk: int) -> None:
        await work(pk)

    queue = saq.Queue.from_url(URL.replace("postgresql", "postgres"))
    settings = {"queue": queue, "functions": [("work", with_context)], "concurrency": CONCURRENCY}
    start, stop = queue.connect, queue.disconnect

    async def send(pk: int) -> None:
        await queue.enqueue("work", pk=pk)

elif SYSTEM == "procrastinate":
    import procrastinate

    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=URL))
    task, stop = app.task(name="work")(work), app.close_async

    async def start() -> None:
        await app.open_async()
        await app.schema_manager.apply_schema_async()

    async def send(pk: int) -> None:
        await task.defer_async(pk=pk)


async def orders(jobs: int) -> float:
    """Has so many orders processed. Returns the jobs a second from the end of the first one to the end of the last
    one. Exits unless each has run exactly once."""
    async with Session.begin() as session:
        await session.execute(
            text("TRUNCATE orders")
        )  # Its lock holds back the jobs that are sent before the commit.
        await session.execute(insert(Order), [{"id": pk} for pk in range(jobs)])
        for pk in range(jobs):
            await send(pk)
    if SYSTEM == "loop":
        keys = iter(range(jobs))

        async def some() -> None:
            for pk in keys:
                await work(pk)

        await asyncio.gather(*(some() for _ in range(CONCURRENCY)))
    deadline = time.monotonic() + LONGEST
    while await _one(select(func.count()).where(Order.runs == 0)) and time.monotonic() < deadline:
        await asyncio.sleep(0.2)
    if wrong := await _one(select(func.count()).where(Order.runs != 1)):
        sys.exit(f"{wrong} of {jobs} jobs have not run exactly once")
    return (jobs - 1) / await _one(select(func.max(Order.done) - func.min(Order.done)))


async def _one(statement):
    async with engine.connect() as connection:
        return await connection.scalar(statement)


async def _publish_on_request() -> None:
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    await start()
    print("null", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *arguments = json.loads(line)
        print(json.dumps(await globals()[name](*arguments)), flush=True)
    await stop()
    await engine.dispose()


if __name__ == "__main__":
    asyncio.run(_publish_on_request())
