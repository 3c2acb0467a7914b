"""The application's engines and session factories, as they were passed to ``bind``."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from sqlalchemy import URL, Connection, Engine, create_engine, event, insert, table
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.pool import SingletonThreadPool, StaticPool
lazy from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from postroom.base.databases.connections import ConnectionTarget
from postroom.base.databases.tables import OUTBOX
from postroom.base.system.libraries import is_instance
from postroom.errors import SettingsError
from postroom.extend import current, settings

from .internals import engines_by_app
from .writes import writes_of

_ASYNCIO: Final = "sqlalchemy.ext.asyncio"
_BLOCKING_DRIVERS: Final = {"postgresql": "psycopg", "sqlite": "pysqlite", "mysql": "pymysql", "mariadb": "pymysql"}
_ONLY_ASYNCPG: Final = ("prepared_statement_cache_size", "statement_cache_size", "command_timeout", "async_fallback")
_SAMPLE_WRITE: Final = insert(table(OUTBOX))
"""Is never executed. It asks a session's ``get_bind`` where a write would go."""


class Binding:
    """One database, which the application uses with blocking code, with async code, or with both.

    The engines are looked up when they are needed, because a factory may be configured after ``bind``. Until then
    those properties raise SettingsError. ``app`` is the Flask application, if Flask-SQLAlchemy has several.
    """

    def __init__(self, sources: Sequence[Any], app: Any = None) -> None:
        self._app = app
        self._sync: Any = None
        self._async: Any = None
        self._derived: dict[URL, Engine] = {}
        self._for_outbox: dict[Engine, Engine] = {}
        self.has_warned_of_app = False
        for source in sources:
            is_async = is_instance(source, _ASYNCIO, "AsyncEngine", "async_sessionmaker", "async_scoped_session") or (
                isinstance(source, sessionmaker) and hasattr(source.class_, "sync_session_class")
            )
            is_flask = is_instance(source, "flask_sqlalchemy", "SQLAlchemy")
            if not (is_async or is_flask or isinstance(source, Engine | sessionmaker | scoped_session)):
                raise SettingsError(
                    f"bind() does not accept {type(source).__name__}: pass an engine, a sessionmaker, a scoped"
                    " session or Flask-SQLAlchemy's db"
                )
            if (self._async if is_async else self._sync) is not None:
                raise SettingsError("bind() takes one database: pass at most one blocking and one async source")
            if is_async:
                self._async = source
            else:
                self._sync = source
        self.flask_db: Any = self._sync if is_instance(self._sync, "flask_sqlalchemy", "SQLAlchemy") else None
        """Flask-SQLAlchemy's extension object, or None."""

    @property
    def engine(self) -> Engine | None:
        """The application's blocking engine, or None if it has bound only an async one."""
        if self._sync is None:
            return None
        engine: Engine = self._blocking_bind().engine
        return engine

    @property
    def async_engine(self) -> AsyncEngine | None:
        """The application's async engine, or None if it has bound only a blocking one."""
        if self._async is None:
            return None
        bind = _bind_of(self._async)
        engine: AsyncEngine = bind.engine if is_instance(bind, _ASYNCIO, "AsyncConnection") else bind
        return engine

    @property
    def url(self) -> URL:
        """The database's URL, as a blocking driver understands it."""
        if (engine := self.engine) is not None:
            return engine.url
        url: URL = _bind_of(self._async).sync_engine.url
        query = {name: value for name, value in url.query.items() if name not in _ONLY_ASYNCPG}
        if url.get_driver_name() == "asyncpg" and "ssl" in query:
            query["sslmode"] = query.pop("ssl")
        backend = url.get_backend_name()
        return url.set(drivername=f"{backend}+{_BLOCKING_DRIVERS.get(backend, '')}", query=query)

    @property
    def blocking_engine(self) -> Engine:
        """The engine for Postroom's own threads: the application's, or else one with the URL of its async engine."""
        if (engine := self.engine) is not None:
            return engine
        url = self.url
        return self._derived.get(url) or self._derived.setdefault(url, _create_blocking_engine(url))

    @property
    def outbox_engine(self) -> Engine:
        """A blocking engine for the outbox, with a pool of its own unless the database is in memory. Requests wait
        for the outbox while they have a connection, so they may have emptied the application's pool."""
        engine = self.blocking_engine
        if self._sync is None or self.is_in_memory:
            return engine
        if (outbox_engine := self._for_outbox.get(engine)) is None:
            new = Engine(
                engine.pool.recreate(), engine.dialect, engine.url, execution_options=engine.get_execution_options()
            )
            outbox_engine = self._for_outbox.setdefault(engine, new)
            event.listen(engine, "engine_disposed", partial(_dispose_too, outbox_engine, os.getpid()))
        return outbox_engine

    @property
    def is_in_memory(self) -> bool:
        """Whether the database is one of SQLite in memory, which other connections do not see."""
        return _in_memory(self.url)

    @property
    def is_broker(self) -> bool:
        """Whether the settings name this database as the broker. It does not connect."""
        url = self.url
        broker = current().transactions() if url.get_backend_name() == "postgresql" else None
        host = url.host or url.query.get("host", "/")
        port = url.port or url.query.get("port", 5432)
        if broker is None:
            return False
        if settings().database is not None:
            return True
        if not str(port).isdigit():
            return False
        return broker.is_at(ConnectionTarget(str(host), int(str(port)), url.database or ""))

    @property
    def file(self) -> Path | None:
        """The database's file on SQLite, and otherwise None."""
        url = self.url
        if url.get_backend_name() != "sqlite" or not url.database or _in_memory(url):
            return None
        return Path(url.database.removeprefix("file:")).resolve()

    def connections(self) -> list[Connection]:
        """Returns the connections that a test has given to the bound factories in place of their engines."""
        binds = [] if self._sync is None else [self._blocking_bind()]
        if self._async is not None:
            binds.append(getattr(_bind_of(self._async), "sync_connection", None))
        return [bind for bind in binds if isinstance(bind, Connection)]

    def new_session(self, **options: Any) -> Session:
        """Returns a new blocking session, from the application's factory if it has bound one."""
        source = self._sync if self.flask_db is None else self.flask_db.session
        if source is None or isinstance(source, Engine):
            return Session(**{"bind": self.blocking_engine, **options})
        factory: Callable[..., Session] = getattr(source, "session_factory", source)
        return factory(**options)

    def new_async_session(self, **options: Any) -> AsyncSession:
        """Returns a new async session, from the application's factory if it has bound one. Raises SettingsError."""
        if self._async is None:
            raise SettingsError("no async engine is bound: pass one to postroom.sqlalchemy.bind() too")
        if isinstance(self._async, AsyncEngine):
            return AsyncSession(**{"bind": self._async, "expire_on_commit": False, **options})
        factory: Callable[..., AsyncSession] = getattr(self._async, "session_factory", self._async)
        return factory(**options)

    def scoped_sessions(self) -> list[Any]:
        """Returns the bound scoped sessions, except that of Flask-SQLAlchemy, whose scope is the app context."""
        return [
            source
            for source in (self._sync, self._async)
            if source is not self.flask_db and hasattr(source, "registry")
        ]

    def sessions_in_scope(self, create: bool) -> list[Session]:
        """Returns the sessions that the bound scoped sessions have here. With ``create``, missing ones are made."""
        sessions = []
        for source in (self._sync if self.flask_db is None else self.flask_db.session, self._async):
            if hasattr(source, "registry"):
                # The function that tells the scope raises outside an application context, or outside a task.
                with suppress(RuntimeError, LookupError):
                    if create or source.registry.has():
                        session = source()
                        sessions.append(getattr(session, "sync_session", session))
        return sessions

    def owns(self, connection: Engine | Connection) -> bool:
        """Returns whether an engine or a connection belongs to the bound database."""
        # The copies that ``execution_options`` makes share their pool.
        pool = connection.engine.pool
        return any(pool is engine.pool for engine in self._engines())

    def bind_in(self, session: Session) -> Engine | Connection | None:
        """Returns the connection or engine by which a session reaches the bound database, or None. That is the one
        that it has taken, or else the one to which it says that it would send a write."""
        return next((bind for bind in binds_in(session) if self.owns(bind)), None)

    def may_route_here(self, session: Session) -> bool:
        """Returns whether a session overrides ``get_bind``, and so may send a later write to the bound database."""
        return type(session).get_bind is not Session.get_bind

    def dispose(self, close: bool) -> None:
        """Empties the engines' pools, except those with a single connection. Without ``close``, and for async
        engines, the connections are dropped but not closed, as a forked process needs."""
        for engine in self._engines():
            # A pool with one connection may hold a database in memory. Only its event loop can close an async one.
            if not isinstance(engine.pool, StaticPool | SingletonThreadPool):
                engine.dispose(close=close and not engine.dialect.is_async)

    def _engines(self) -> Iterator[Engine]:
        """Yields the engines that exist so far, and of an async one its blocking facade."""
        for source in (self._sync, self._async):
            if source is None:
                continue
            try:
                bind = self._blocking_bind() if source is self._sync else _bind_of(source)
            except SettingsError:
                continue
            yield getattr(bind, "sync_engine", None) or bind.engine
        yield from list(self._derived.values())

    def _blocking_bind(self) -> Any:
        if self.flask_db is None:
            return _bind_of(self._sync)
        by_app = engines_by_app(self._sync)
        flask = import_module("flask")
        current_app = flask.current_app._get_current_object() if flask.has_app_context() else None
        for app in (current_app, self._app, *reversed(list(by_app))):
            if app is not None and None in by_app.get(app, ()):
                return by_app[app][None]
        raise SettingsError("the bound Flask-SQLAlchemy has no default database yet: call db.init_app(app) first")


def binds_in(session: Session) -> Iterator[Engine | Connection]:
    """Yields the connections that a session has taken, and then the engines that it may use."""
    yield from (mark.connection for mark in writes_of(session).marks if not mark.connection.closed)
    for get_bind in (partial(session.get_bind, clause=_SAMPLE_WRITE), session.get_bind):
        try:
            bind = get_bind()
        except Exception:  # noqa: BLE001, S112 - it needs a model, a shard or an app context, and may raise anything
            continue
        if bind is not None:
            yield bind
    yield from session.binds.values()


def _dispose_too(engine: Engine, process: int, _: Engine) -> None:
    engine.dispose(close=process == os.getpid())


def _bind_of(source: Any) -> Any:
    """Returns the engine or connection of a source that was passed to ``bind``. Raises SettingsError if a session
    factory has none, or several."""
    factory = getattr(source, "session_factory", source)
    bind = factory.kw.get("bind") if hasattr(factory, "kw") else factory
    if bind is None:
        engines = set((factory.kw.get("binds") or {}).values())
        if len(engines) == 1:
            (bind,) = engines
    if not hasattr(bind, "dialect"):
        raise SettingsError(
            "the bound session factory has no engine, or several: give it one, or pass the engine to bind()"
        )
    return bind


def _in_memory(url: URL) -> bool:
    return url.get_backend_name() == "sqlite" and url.database in (None, "", ":memory:")


def _create_blocking_engine(url: URL) -> Engine:
    backend = url.get_backend_name()
    advice = "pass a blocking engine for the same database too, as in bind(async_engine, engine)"
    if backend not in _BLOCKING_DRIVERS:
        raise SettingsError(f"Postroom's own threads know no blocking driver for {backend}: {advice}")
    if _in_memory(url):
        raise SettingsError(f"Postroom's own threads cannot reach an async SQLite database in memory: {advice}")
    try:
        return create_engine(url, pool_pre_ping=True)
    except ImportError as error:
        raise SettingsError(
            f"Postroom's own threads need a blocking driver for {backend}: install {error.name}, or {advice}"
        ) from error
