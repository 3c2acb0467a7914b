"""The database of the generated tests: the ways to read and to write it, and what other connections see of it."""

import json
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

from sqlalchemy import URL, Engine, create_engine, event, func, insert, select, text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, make_transient_to_detached, mapped_column

from postroom import configure
from postroom.core.relay import background_relay
from postroom.errors import PostroomError
from postroom.sqlalchemy import create_tables
from testbed.postgres import Postgres
from testbed.waiting import TIMEOUT, eventually
from tests.sqlalchemy.drawn_model import Stored


class Base(DeclarativeBase):
    pass


class Note(Base):
    """A write leaves the note of its name in the state ``written``, or deletes it."""

    __tablename__ = "notes"
    name: Mapped[str] = mapped_column(primary_key=True)
    state: Mapped[str] = mapped_column(default="written")


NOTE = {"mapper": Note}
"""Makes a session with ``binds=`` find its engine, and a routing session its replica."""
PRIMARY = {"mapper": Note, "clause": insert(Note)}
INSERT = "INSERT INTO notes VALUES ('{}', 'written')"
FUNCTION = """
    CREATE FUNCTION write_note(note_name text) RETURNS text LANGUAGE sql
    AS $$ INSERT INTO notes VALUES (note_name, 'written') RETURNING name $$
"""


def _query(sql: str) -> Callable[[Session], object]:
    return lambda session: session.execute(text(sql), bind_arguments=NOTE).all()


def _cached_note(session: Session) -> Note:
    """Returns a note as a cache would, unless the session has it already."""
    note = Note(name="cached", state="old")
    make_transient_to_detached(note)
    return session.identity_map.get(session.identity_key(Note, "cached"), note)


def _set_own_value(session: Session) -> None:
    note = session.get_one(Note, "fixed")
    note.state = note.state


READS: dict[str, Callable[[Session], object]] = {
    "select": lambda session: session.scalars(select(Note).limit(1)).all(),
    "text": _query("SELECT count(*) FROM notes"),
    "WITH": _query("WITH some_notes AS (SELECT name FROM notes) SELECT count(*) FROM some_notes"),
    "a comment": _query("/* a report */ SELECT count(*) FROM notes"),
    "EXPLAIN": _query("EXPLAIN SELECT name FROM notes"),
    "from_statement": lambda session: session.scalars(
        select(Note).from_statement(text("SELECT * FROM notes LIMIT 1"))
    ).all(),
    "FOR UPDATE": lambda session: session.execute(
        select(Note.name).where(Note.name == "fixed").with_for_update()
    ).all(),
    "add of a cached object": lambda session: session.add(_cached_note(session)),
    "merge of a cached object": lambda session: session.merge(_cached_note(session), load=False),
    "an attribute set to its value": _set_own_value,
    "connection()": lambda session: session.connection(NOTE.copy()).exec_driver_sql("SELECT 1").all(),
}


def _add_and_flush(session: Session, name: str) -> None:
    session.add(Note(name=name))
    session.flush()


def _write_in_cte(session: Session, name: str) -> None:
    if session.get_bind(**PRIMARY).dialect.name == "sqlite":
        sql = f"WITH new AS (SELECT '{name}' AS name) INSERT INTO notes SELECT name, 'written' FROM new"
    else:
        sql = f"WITH new AS ({INSERT.format(name)} RETURNING name) SELECT name FROM new"
    session.execute(text(sql), bind_arguments=PRIMARY).close()


def _write_in_function(session: Session, name: str) -> None:
    session.execute(select(func.write_note(name)), bind_arguments={"bind": session.get_bind(**PRIMARY)}).all()


def _write_on_cursor(session: Session, name: str) -> None:
    with closing(session.connection(PRIMARY.copy()).connection.cursor()) as cursor:
        cursor.execute(INSERT.format(name))


WRITES: dict[str, Callable[[Session, str], object]] = {
    "add": lambda session, name: session.add(Note(name=name)),
    "add and flush": _add_and_flush,
    "a change": lambda session, name: setattr(session.get_one(Note, name), "state", "written"),
    "delete": lambda session, name: session.delete(session.get_one(Note, name)),
    "Core": lambda session, name: session.execute(insert(Note).values(name=name)),
    "text": lambda session, name: session.execute(text(INSERT.format(name)), bind_arguments=PRIMARY),
    "a CTE": _write_in_cte,
    "a function in SELECT": _write_in_function,
    "bulk": lambda session, name: session.bulk_insert_mappings(Note, [{"name": name}]),
    "connection()": lambda session, name: session.connection(PRIMARY.copy()).exec_driver_sql(INSERT.format(name)),
    "the driver's cursor": _write_on_cursor,
}


class _SQLite(sqlite3.Connection):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.create_function("write_note", 1, lambda name: self.execute(INSERT.format(name)).rowcount)


def blocking_engine(url: URL) -> Engine:
    engine = create_engine(url, connect_args=connect_args(url))
    begin_on_sqlite(engine)
    return engine


def async_engine(url: URL, **options: Any) -> AsyncEngine:
    driver = "sqlite+aiosqlite" if url.get_backend_name() == "sqlite" else "postgresql+asyncpg"
    engine = create_async_engine(url.set(drivername=driver), connect_args=connect_args(url), **options)
    begin_on_sqlite(engine.sync_engine)
    return engine


def connect_args(url: URL) -> dict[str, Any]:
    return {"factory": _SQLite} if url.get_backend_name() == "sqlite" else {}


def begin_on_sqlite(engine: Engine) -> None:
    """Makes an SQLite engine begin a transaction before a savepoint or a CTE.

    Python's sqlite3 does not, so their writes would commit at once.
    """

    def begin(connection: Any, cursor: Any, sql: str, *_: object) -> None:
        if sql.startswith(("SAVEPOINT", "WITH new")) and not connection.connection.driver_connection.in_transaction:
            cursor.execute("BEGIN")

    if engine.dialect.name == "sqlite":
        event.listen(engine, "before_cursor_execute", begin)


class Observer:
    """Looks at the database and the broker on connections of its own, which an outage does not affect."""

    def __init__(self, shop: Any, connect: Callable[[], Any], server: Postgres | None, outbox: bool) -> None:
        self.shop, self.server = shop, server
        self.url: URL = shop.url
        self.broker = f"sqlite:///{shop.folder}/queues.db" if outbox else shop.address
        configure(broker=self.broker, publish_timeout=TIMEOUT)
        shop.publish({"name": "the broker has its tables"})
        Base.metadata.create_all(shop.engine)
        create_tables(shop.engine)
        if server is None:
            self._database = _connect_to_file(self.url.database)
            self._database.execute("PRAGMA journal_mode=wal")
        else:
            self._database = connect()
            self._database.autocommit = True
            self._database.execute(FUNCTION)
        self._queues = _connect_to_file(shop.folder / "queues.db") if outbox else self._database
        self._events = "events" if outbox else "postroom.events"
        self._files = [
            connection for connection in {self._database, self._queues} if isinstance(connection, sqlite3.Connection)
        ]
        self._notes_to_delete: set[str] = set()
        self._last_seq = 0

    def close(self) -> None:
        self._queues.close()
        self._database.close()

    def reset(self) -> None:
        """Forgets the notes and the jobs of earlier draws."""
        self._database.execute("DELETE FROM notes")
        self._database.execute("INSERT INTO notes VALUES ('fixed', 'old'), ('cached', 'old'), ('taken', 'old')")
        self._notes_to_delete.clear()
        ((self._last_seq,),) = self._queues.execute(f"SELECT coalesce(max(seq), 0) FROM {self._events}").fetchall()

    def prepare(self, variant: str, name: str) -> None:
        """Creates the note that a write needs."""
        if variant in ("a change", "delete"):
            self._database.execute(f"INSERT INTO notes VALUES ('{name}', 'old')")
        if variant == "delete":
            self._notes_to_delete.add(name)

    def stored(self) -> Stored:
        """Returns the jobs and writes that have been committed since the last ``reset``."""
        # The relay publishes before it deletes, so a job that it moves meanwhile is in one of the two results.
        in_outbox = _count_names(self._database.execute("SELECT body FROM postroom_outbox"))
        in_queue = _count_names(self._queues.execute(f"SELECT body FROM {self._events} WHERE seq > {self._last_seq}"))
        notes = dict(self._database.execute("SELECT name, state FROM notes").fetchall())
        written_names = {name for name, state in notes.items() if state == "written"}
        return Stored(in_outbox | in_queue, written_names | (self._notes_to_delete - notes.keys()))

    def settle(self) -> None:
        """Waits for this process's relay. On SQLite, its write would fail a transaction that has begun by reading."""
        assert background_relay.of_process.settle("drawn", TIMEOUT)

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Makes the broker and the database unavailable. A file that a session has locked stays available to it."""
        for file in self._files:
            file.execute("PRAGMA busy_timeout = 0")
            with suppress(sqlite3.OperationalError):
                file.execute("BEGIN IMMEDIATE")
        if self.server is not None:
            self.server.execute(f"ALTER DATABASE {self.url.database} ALLOW_CONNECTIONS false")
            others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
            eventually(lambda: not self._database.execute(f"SELECT pg_terminate_backend(pid) {others}").fetchall())
        try:
            yield
        finally:
            for file in self._files:
                file.rollback()
                file.execute(f"PRAGMA busy_timeout = {TIMEOUT * 1000:.0f}")
            if self.server is not None:
                self.server.execute(f"ALTER DATABASE {self.url.database} ALLOW_CONNECTIONS true")

    def recover(self) -> None:
        """Waits until Postroom has noticed the end of an outage."""

        def publishes() -> bool:
            with suppress(PostroomError):
                return bool(self.shop.publish({"name": "the outage is over"}, outbox=False))
            return False

        configure(broker=self.broker, publish_timeout=TIMEOUT)
        eventually(publishes)
        self.settle()


def _connect_to_file(path: Any) -> sqlite3.Connection:
    return sqlite3.connect(path, timeout=TIMEOUT, isolation_level=None, check_same_thread=False)


def _count_names(rows: Any) -> Counter[str]:
    return Counter(json.loads(body)["name"] for (body,) in rows.fetchall() if body)
