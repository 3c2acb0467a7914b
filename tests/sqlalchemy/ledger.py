"""An application on SQLAlchemy that books numbers, for the tests of ``once``."""

import asyncio
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from typing import Any

import pytest
from sqlalchemy import URL, NullPool, String, create_engine, event, make_url
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker
from sqlalchemy.util import await_only, greenlet_spawn

from postroom import aqueue_json_publish, queue_json_publish
from postroom.core.runtime import runtime
from postroom.sqlalchemy import bind, create_tables, current_async_session, current_session

DRIVERS = [
    "sqlite",
    "sqlite+aiosqlite",
    pytest.param("postgres", marks=pytest.mark.postgres),
    pytest.param("postgres+asyncpg", marks=pytest.mark.postgres),
    pytest.param("mariadb", marks=pytest.mark.mariadb),
]


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger_entry"

    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int]
    note: Mapped[str] = mapped_column(String(200), default="")


class Ledger:
    """Implements the conformance suite's ``Application``. An async one binds only an async engine, which has no pool
    by default because each call has an event loop of its own."""

    def __init__(self, url: URL, driver: str) -> None:
        self.vendor = url.get_backend_name().replace("mariadb", "mysql")
        self.is_async = bool(driver)
        self.url = url.set(drivername=f"{url.get_backend_name()}+{driver}") if driver else url
        self.outside = create_engine(url)
        """An engine that Postroom does not know."""
        self.engine: Any = None
        self._on_connect = threading.local()
        self.bind()

    def bind(self, **options: Any) -> None:
        """Binds a new engine with these options."""
        self._unbind()
        if self.is_async:
            self.engine = create_async_engine(self.url, **options or {"poolclass": NullPool})
            self.factory: Any = async_sessionmaker(self.engine)
        else:
            self.engine = create_engine(self.url, **options)
            self.factory = sessionmaker(self.engine)
        self.blocking = getattr(self.engine, "sync_engine", self.engine)
        event.listen(self.blocking, "connect", self._run_connect_statement)
        bind(self.factory)
        if isinstance(self.blocking.pool, NullPool):  # the first connection takes a lock that belongs to its loop
            self.call(lambda: self.blocking.connect().close())

    def close(self) -> None:
        self._unbind()
        self.outside.dispose()

    def session(self) -> Session:
        """Returns the running worker's session. In an async application, it works only inside ``function``."""
        return current_async_session().sync_session if self.is_async else current_session()

    def new_session(self) -> Session:
        return self.factory().sync_session if self.is_async else self.factory()

    def entries(self) -> list[int]:
        with self.outside.connect() as connection:
            return sorted(connection.exec_driver_sql("SELECT number FROM ledger_entry").scalars())

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        """Runs a statement in the worker's transaction, or in a new one outside a worker, and returns its rows."""
        with ExitStack() as stack:
            try:
                connection = self.session().connection()
            except LookupError:
                connection = stack.enter_context(self.outside.begin())
            result = connection.exec_driver_sql(statement)
            return [tuple(row) for row in result] if result.returns_rows else []

    def call(self, action: Callable[[], Any]) -> Any:
        """Calls a blocking function. An async application calls it in a greenlet on a new event loop."""
        return asyncio.run(greenlet_spawn(action)) if self.is_async else action()

    def function(self, action: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Returns a worker function that calls ``action``, and that is async if the application is."""

        async def call_async(event: Any) -> Any:
            return await greenlet_spawn(action, event)

        return call_async if self.is_async else action

    def publish(self, queue: Any, payload: Any) -> None:
        if self.is_async:
            await_only(aqueue_json_publish(queue, payload))
        else:
            queue_json_publish(queue, payload)

    def isolate(self, level: str) -> None:
        self.bind(isolation_level=level.upper(), poolclass=NullPool)

    def on_connect(self, statement: str) -> None:
        self._on_connect.statement = statement

    def release(self) -> None:
        pass

    def _run_connect_statement(self, connection: Any, record: Any) -> None:
        if statement := getattr(self._on_connect, "statement", None):
            cursor = connection.cursor()
            cursor.execute(statement)
            cursor.close()
            connection.commit()

    def _unbind(self) -> None:
        if self.engine is not None:
            runtime.current().database.binding.dispose(close=True)


@pytest.fixture(scope="module")
def servers(request: pytest.FixtureRequest) -> Iterator[Callable[[str], URL]]:
    """Yields a function that returns the URL of a database on a kind of server. A module's tests share it."""
    with ExitStack() as stack:

        @cache
        def url_on(kind: str) -> URL:
            server, name = request.getfixturevalue(f"{kind}_server"), f"t{uuid.uuid4().hex}"
            stack.callback(server.drop, name)
            return make_url(server.create(name).url)

        yield url_on


def ledger_on(request: pytest.FixtureRequest) -> Iterator[Ledger]:
    """Yields the bound application for a parameter from ``DRIVERS``, with empty tables."""
    kind, _, driver = request.param.partition("+")
    if kind == "sqlite":
        url = make_url(f"sqlite:///{request.getfixturevalue('tmp_path')}/ledger.db?timeout=20")
    else:
        request.getfixturevalue(f"{kind}_server")  # it must outlive the database
        url = request.getfixturevalue("servers")(kind)
    previous_runtime = runtime.swap(runtime.current().copy())
    ledger = Ledger(url, driver)
    with ledger.outside.begin() as connection:
        Base.metadata.create_all(connection)
        create_tables(connection)
        for table in ("ledger_entry", "postroom_inbox", "postroom_results", "postroom_outbox"):
            connection.exec_driver_sql(f"DELETE FROM {table}")
    yield ledger
    ledger.close()
    runtime.swap(previous_runtime)
