"""A FastAPI application on PostgreSQL, whose endpoints read or write a row and enqueue a job.

As a program, it reads a path from each line of its input, calls it for a moment without a server, and prints the
number of requests and the seconds that they took.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator
from typing import Annotated, Any

from fastapi import Depends, FastAPI
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from postroom import job
from postroom.sqlalchemy import bind

URL = os.environ["POSTROOM_BROKER"]
SECONDS = 0.2

engine = create_engine(URL.replace("postgresql", "postgresql+psycopg", 1))
Session = sessionmaker(engine)
AsyncSession = async_sessionmaker(create_async_engine(URL.replace("postgresql", "postgresql+asyncpg", 1)))
app = FastAPI()
bind(AsyncSession, Session, app=app)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)


@job
def send_receipt() -> None:
    pass


def get_session() -> Iterator[Any]:
    with Session() as session:
        yield session


async def get_async_session() -> AsyncIterator[Any]:
    async with AsyncSession() as session:
        yield session


@app.post("/blocking/{action}")
def blocking(action: str, session: Annotated[Any, Depends(get_session)]) -> None:
    session.get(Order, 0)
    send_receipt.enqueue()
    if action == "write":
        session.add(Order())
        session.commit()


@app.post("/async/{action}")
async def asynchronous(action: str, session: Annotated[Any, Depends(get_async_session)]) -> None:
    await session.get(Order, 0)
    await send_receipt.aenqueue()
    if action == "write":
        session.add(Order())
        await session.commit()


async def time_requests(path: str) -> tuple[int, float]:
    """Includes what follows the response, such as the end of the dependency."""

    async def receive() -> dict[str, Any]:
        return {"type": "http.request"}

    async def send(message: dict[str, Any]) -> None:
        assert message.get("status", 200) == 200, message

    began, requests = time.perf_counter(), 0
    while (seconds := time.perf_counter() - began) < SECONDS:
        await app({"type": "http", "method": "POST", "path": path, "query_string": b"", "headers": []}, receive, send)
        requests += 1
    return requests, seconds


async def main() -> None:
    Base.metadata.create_all(engine)
    for line in sys.stdin:
        print(*await time_requests(line.strip()), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
