"""The application's database with SQLAlchemy. ``on_django`` has the same names.

In an async round, consumers bind only an async engine. The other processes have blocking code, and bind both."""

import contextlib
import json
import os
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any

from sqlalchemy import URL, Engine, String, create_engine, event, text
from sqlalchemy.exc import SQLAlchemyError as Error
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import postroom
import postroom.sqlalchemy
from postroom.cli.main import main

from .queues import PLAN, node

__all__ = ["Error"]


class Base(DeclarativeBase):
    pass


class Committed(Base):
    __tablename__ = "app_committed"

    event: Mapped[str] = mapped_column(String(64), primary_key=True)


class Effect(Base):
    __tablename__ = "app_effect"

    run: Mapped[str] = mapped_column(String(64), primary_key=True)
    event: Mapped[str] = mapped_column(String(64))


def _engine(create: Any, driver: str) -> Any:
    given = json.loads(os.environ["CHAOS_DATABASE"])
    if PLAN.database == "sqlite":
        its = create(URL.create(driver, database=given["NAME"], query={"timeout": "20"}))
        _set_up_sqlite(getattr(its, "sync_engine", its))
        return its
    url = URL.create(driver, given["USER"], given.get("PASSWORD"), given["HOST"], int(given["PORT"]), given["NAME"])
    is_pooled = PLAN.database == "postgres" and node() in PLAN.pooled
    return create(url, pool_pre_ping=True, connect_args={"prepare_threshold": None} if is_pooled else {})


def _set_up_sqlite(engine: Engine) -> None:
    """Follows SQLAlchemy's advice for savepoints."""

    @event.listens_for(engine, "connect")
    def connected(connection: Any, record: Any) -> None:
        connection.isolation_level = None
        with contextlib.closing(connection.cursor()) as cursor:
            cursor.execute("PRAGMA journal_mode=WAL")
            cursor.execute("PRAGMA synchronous=OFF")  # the machine itself does not crash

    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))


_DRIVERS = {"sqlite": "sqlite", "postgres": "postgresql+psycopg", "mariadb": "mysql+pymysql"}
engine = _engine(create_engine, _DRIVERS[PLAN.database])
Session = sessionmaker(engine)
_open = threading.local()

postroom.configure(broker=os.environ["POSTROOM_BROKER"] or "database", publish_timeout=30)
if PLAN.framework == "async-sqlalchemy":
    _on_postgres = "postgresql+psycopg" if node() in PLAN.pooled else "postgresql+asyncpg"
    async_engine = _engine(create_async_engine, "sqlite+aiosqlite" if PLAN.database == "sqlite" else _on_postgres)
    AsyncSession = async_sessionmaker(async_engine)
    # Behind PgBouncer, a blocking engine needs its ``connect_args``.
    _is_only_async = node() in PLAN.consumers and node() not in PLAN.pooled
    postroom.sqlalchemy.bind(AsyncSession, None if _is_only_async else Session)
else:
    _is_only_async = False
    postroom.sqlalchemy.bind(Session)


@contextlib.contextmanager
def atomic() -> Iterator[None]:
    if in_transaction():
        with _open.session.begin_nested():
            yield
        return
    try:
        with Session.begin() as _open.session:
            yield
    finally:
        _open.session = None


@contextlib.contextmanager
def reading() -> Iterator[None]:
    """Opens a session that reads with a statement which does not begin with SELECT, and never commits."""
    with Session() as session:
        session.execute(text("WITH own AS (SELECT event FROM app_committed) SELECT count(*) FROM own")).all()
        yield


@contextlib.asynccontextmanager
async def atomic_async() -> AsyncIterator[Any]:
    """Yields a new AsyncSession in a transaction."""
    from asyncpg import InterfaceError, PostgresError

    try:
        async with AsyncSession.begin() as session:
            yield session
    except (OSError, InterfaceError, PostgresError) as error:  # SQLAlchemy does not wrap those of a new connection
        raise Error(repr(error)) from error


def create_tables() -> None:
    Base.metadata.create_all(engine)
    postroom.sqlalchemy.create_tables(engine)


def command(*words: str) -> None:
    """Runs one of Postroom's commands. Raises SystemExit if it fails."""
    if status := main([*words, "--app", f"{__package__}.workers"]):
        sys.exit(status)


def close() -> None:
    engine.dispose()


def in_transaction() -> bool:
    return getattr(_open, "session", None) is not None


def rows(query: str) -> list[tuple]:
    with engine.connect() as connection:
        return [tuple(row) for row in connection.exec_driver_sql(query)]


def add_committed(event: str) -> None:
    _open.session.add(Committed(event=event))


def add_effect(run: str, event: str) -> None:
    """Commits a session of its own, as code does that knows nothing of ``once``."""
    with contextlib.suppress(LookupError):
        if _is_only_async:  # ``Session`` is not bound
            return postroom.sqlalchemy.current_session().add(Effect(run=run, event=event))
    with Session.begin() as session:
        return session.add(Effect(run=run, event=event))


async def add_effect_async(run: str, event: str) -> None:
    """Uses either the current session or one of its own."""
    if run < "8":
        postroom.sqlalchemy.current_async_session().add(Effect(run=run, event=event))
        return
    async with AsyncSession.begin() as session:
        session.add(Effect(run=run, event=event))


def check_session(event: str) -> None:
    """SQLAlchemy's pool keeps the settings of a session, so there is nothing to check."""
