"""An application's database and queue, in the test's own process."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import String, create_engine, make_url
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.pool import NullPool

from postroom import Queue, configure, queue_json_publish
from postroom.core.relay import background_relay
from postroom.core.runtime import runtime
from testbed.database import Database
from testbed.waiting import TIMEOUT

POSTGRES = pytest.param("postgres", marks=pytest.mark.postgres)
on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
on_postgres = pytest.mark.parametrize("database", [POSTGRES], indirect=True)
on_both = pytest.mark.parametrize("database", ["sqlite", POSTGRES], indirect=True)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str | None] = mapped_column(String(50), unique=True)


class Shop:
    """An application with a table of orders and a queue.

    On PostgreSQL, the broker is the database itself until ``use_outbox`` is called. Otherwise it is an SQLite
    file.
    """

    def __init__(self, database: Database, folder: Path) -> None:
        self.url, self.folder = make_url(database.url), folder
        self.engine = create_engine(self.url)
        Base.metadata.create_all(self.engine)
        self.jobs: Queue[Any] = Queue("jobs")
        self.address = self.url.set(drivername="postgresql").render_as_string(hide_password=False)
        if database.kind == "postgres":
            configure(broker=self.address, publish_timeout=TIMEOUT)
        else:
            self.use_outbox()

    def use_outbox(self) -> None:
        configure(broker=f"sqlite:///{self.folder}/queues.db", publish_timeout=TIMEOUT)

    def async_engine(self, driver: str = "asyncpg") -> AsyncEngine:
        name = "sqlite+aiosqlite" if self.url.get_backend_name() == "sqlite" else f"postgresql+{driver}"
        return create_async_engine(self.url.set(drivername=name), poolclass=NullPool)

    def publish(self, payload: Any, **options: Any) -> str:
        return queue_json_publish(self.jobs, payload, **options)

    def arrived(self) -> list[Any]:
        """Returns the payloads in the queue, once the background relay has nothing left to do."""
        assert background_relay.of_process.settle(self.jobs.name, TIMEOUT)
        runtime.broker().declare(self.jobs.name)
        return [json.loads(message.body) for message in runtime.broker().peek(self.jobs.name, 10_000)]


@contextmanager
def open_shop(database: Database, folder: Path) -> Iterator[Shop]:
    """Yields a ``Shop`` with a runtime of its own, and closes its connections afterwards."""
    previous_runtime = runtime.swap(runtime.current().copy())
    shop = Shop(database, folder)
    try:
        yield shop
    finally:
        # The relay's threads keep their connections for a moment, and the next test has another database.
        background_relay.of_process.pause(TIMEOUT)
        background_relay.of_process.go_on()
        if (bound_database := runtime.current().database) is not None:
            bound_database.binding.dispose(close=True)
        runtime.swap(previous_runtime)
        shop.engine.dispose()
