"""``bind``, which makes a database of SQLAlchemy the application's database."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

from sqlalchemy.orm import Session

from postroom.alembic import ignore_tables
from postroom.base.databases.connections import ConnectionPool
from postroom.base.pasted_settings import OWN_FILE
from postroom.base.settings import Settings
from postroom.base.system.libraries import imported
from postroom.base.system.windows import register_at_fork
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome
from postroom.errors import NAME_THE_URL, DeclarationError, PostroomError, SettingsError
from postroom.extend import (
    AsyncBridge,
    Broker,
    Extension,
    Handler,
    InboxStore,
    OutboxDatabase,
    OutboxSource,
    QueueOperation,
    ResultsTable,
    StatementScope,
    Transaction,
    UncommittedPublish,
    current,
)
from postroom.live.send import EVENTS

from . import blocking, event_sessions, held_operations, internals, on_flask, on_starlette, scopes, sessions
from .binding import Binding
from .connection_owners import watch_connections
from .connection_pools import connection_pools
from .inbox import SQLAlchemyInbox
from .missed_transactions import MissedTransactions
from .outbox import EngineOutbox
from .results import SQLAlchemyResults
from .sessions import SessionScope, SessionUse
from .tracking import track_sessions
from .version import refuse_old_version
from .writes import Evidence, writes_of


def bind(source: Any, other: Any = None, /, *, app: Any = None) -> None:
    """Makes this the application's database. From then on an enqueue without ``connection=`` joins the session that
    its request, task or job has open, and ``configure(broker="database")`` means this database.

    It connects to nothing, and a later call replaces the earlier one.

    Args:
        source: An engine, a sessionmaker or a scoped session, blocking or async, or Flask-SQLAlchemy's ``db``. All
            sessions of its engine count, also those that no factory has made.
        other: For an application that has both, the blocking counterpart of an async source. Without one, Postroom's
            own threads connect with the async engine's URL, but without its ``connect_args``.
        app: The application of FastAPI or Starlette, so that Postroom can store a request's jobs before its
            response starts. A Flask application is needed only if ``db`` serves several.

    Raises:
        SettingsError: An argument is invalid, or Postroom uses Django's database.
    """
    refuse_old_version()
    runtime = current()
    if runtime.database is not None and not isinstance(runtime.database, SQLAlchemyDatabase):
        raise SettingsError("bind() is for programs without Django: here, pass the session as connection=")
    binding = Binding([source] if other is None else [source, other], app)
    if (flask := imported("flask")) is not None:
        on_flask.follow_requests(flask)
    if app is not None and not (flask is not None and isinstance(app, flask.Flask)):
        on_starlette.follow_requests(app)
    track_sessions()
    watch_connections()
    for scoped in binding.scoped_sessions():
        event_sessions.separate_by_event(scoped)
    if not any(isinstance(extension, _Sessions) for extension in runtime.extensions.installed):
        runtime.extensions.install(_Sessions(), outermost=True)  # the application's middleware may use sessions too
        runtime.extensions.install(_Returns())
    database = SQLAlchemyDatabase(binding)
    if runtime.lazy_imports.is_late:
        database.missed_transactions.find()
    runtime.configuration.use_database(database)
    if "alembic" in sys.modules:  # its versions before 1.18 load no plugins
        ignore_tables()


class _Sessions(Extension):
    """Separates the sessions of events, closes connections for a fork, and keeps the broker out of the bound file."""

    def on_connect(self, settings: Settings, broker: Broker) -> None:
        if _broker_is_bound_file():
            raise SettingsError(OWN_FILE)

    def check(self, queue: str) -> None:
        if _broker_is_bound_file():  # the consumer connects without importing the application
            raise DeclarationError(OWN_FILE)

    def before_fork(self) -> None:
        _dispose(close=True)

    def wrap(self, queue: str, handler: Handler) -> Handler:
        return scopes.around_handler(handler)

    def around_thread(self) -> AbstractContextManager[object]:
        event = event_sessions.running.get()
        if event is None:
            return nullcontext()
        return _both(StatementScope.for_thread(), event.on_thread(sessions.scope.get()))

    def around_burial(self) -> AbstractContextManager[object]:
        return scopes.blocking_event()


class _Returns(Extension):
    """Notes that a handler has returned, before middleware or Flask's teardown close its sessions."""

    def wrap(self, queue: str, handler: Handler) -> Handler:
        return scopes.noting_return(handler)


@contextmanager
def _both(outer: AbstractContextManager[object], inner: AbstractContextManager[object]) -> Iterator[None]:
    with outer, inner:
        yield


def _broker_is_bound_file() -> bool:
    """Returns whether the broker is the bound SQLite file. It would take over one that is still empty, and a
    migration would then drop its tables."""
    with suppress(SettingsError):  # the application has no engine yet
        database = current().database
        if isinstance(database, SQLAlchemyDatabase) and (file := database.binding.file):
            return current().configuration.settings().broker == f"sqlite:///{file}"
    return False


def _dispose(close: bool) -> None:
    if isinstance(database := current().database, SQLAlchemyDatabase):
        database.binding.dispose(close=close)


register_at_fork(after_in_child=partial(_dispose, close=False))


class SQLAlchemyDatabase:
    """Implements ``runtime.database.ApplicationDatabase``."""

    def __init__(self, binding: Binding) -> None:
        self.binding = binding
        self.missed_transactions = MissedTransactions()
        self._outbox = EngineOutbox(binding)

    def publish(self, queue: str, messages: Sequence[Message], delay: float, using: str | None) -> None:
        if using is not None:
            raise PostroomError("using= names a Django database; with SQLAlchemy pass connection=session")
        operation = QueueOperation.publication(queue, messages, delay)
        uses = sessions.candidates(self.binding)
        optional_uses = _joined_only_for_writes(queue, uses)
        if not any(map(_has_written, optional_uses)):
            uses = [use for use in uses if use not in optional_uses]
        self._publish(uses, operation)

    async def apublish(self, queue: str, messages: Sequence[Message], delay: float) -> None:
        operation = QueueOperation.publication(queue, messages, delay)
        uses = sessions.candidates(self.binding)
        optional_uses = _joined_only_for_writes(queue, uses)
        if not any(
            [await blocking.call_on_session(use.session(), partial(_has_written, use)) for use in optional_uses]
        ):
            uses = [use for use in uses if use not in optional_uses]
        publish = partial(self._publish, uses, operation)
        extensions = current().extensions.select(Extension.around_publish)
        if uses and not any(extension.may_block_publish for extension in extensions):
            publish()  # to hold an event does not block, but middleware may
        else:
            await asyncio.to_thread(sessions.for_thread(publish, uses))

    def _publish(self, uses: list[SessionUse], operation: QueueOperation) -> None:
        self.missed_transactions.refuse_while_open()
        uses = [use for use in uses if use.is_open]
        if not uses:
            sessions.refuse_if_late(operation.describe())
            blocking.call_blocking(operation.run)
        elif not operation.is_empty():
            self._hold(uses, operation)

    def cancel(self, queue: str, event_id: str, running: bool) -> CancelOutcome:
        self.missed_transactions.refuse_while_open()
        operation = QueueOperation.cancellation(queue, event_id, running=running)
        uses = sessions.candidates(self.binding)
        if not uses:
            sessions.refuse_if_late(operation.describe())
            outcome = operation.run()
            assert outcome is not None
            return outcome
        self._hold(uses, operation)
        return CancelOutcome.DEFERRED

    def _hold(self, uses: list[SessionUse], operation: QueueOperation) -> None:
        def hold() -> None:  # The ids are final only within ``join``.
            held = held_operations.HeldOperation(
                name=operation.describe(),
                write=operation.write,
                at_once=operation.release,
                binding=self.binding,
                events=operation.uncommitted(),
            )
            held_operations.hold(uses, held)

        operation.join(hold)

    def in_transaction(self) -> bool:
        return bool(sessions.candidates(self.binding))

    def uncommitted(self, event_id: str) -> UncommittedPublish | None:
        return held_operations.uncommitted(event_id, self.binding)

    def prepare(self, transaction: Transaction) -> None:
        self._outbox.serve(transaction)
        use = None
        if isinstance(transaction.connection, Session):
            use = sessions.known_use(transaction.connection)
        elif transaction.core is not None:
            use = sessions.known_bare_use(transaction.core)
        if use is not None:
            held_operations.write_into(transaction, use)

    def bind_in(self, session: Any) -> Any:
        return self.binding.bind_in(session)

    def for_thread[T](self, act: Callable[[], T]) -> Callable[[], T]:
        return sessions.for_thread(act, sessions.candidates(self.binding))

    def call_in_transaction[T](self, act: Callable[[], T]) -> Awaitable[T]:
        return asyncio.to_thread(self.for_thread(act))

    def for_task[T](self, start: Callable[[], Coroutine[Any, Any, T]]) -> Coroutine[Any, Any, T]:
        return sessions.for_task(start, self.binding)

    can_wait = staticmethod(blocking.can_wait)
    call_blocking = staticmethod(blocking.call_blocking)

    def around_step(self) -> AbstractContextManager[object]:
        return scopes.blocking_scope(SessionScope(is_long=True))

    def around_async_step(self) -> AbstractAsyncContextManager[object]:
        return scopes.async_scope(SessionScope(is_long=True))

    def call_in_thread[T](self, act: Callable[[], T]) -> Awaitable[T]:
        return asyncio.to_thread(act)

    def open_transactions(self) -> int:
        return 0

    def outboxes(self) -> list[OutboxSource]:
        return self._outbox.sources()

    def open_outbox(self, name: str) -> OutboxDatabase:
        return self._outbox.open()

    def vendor(self) -> str:
        return self.binding.url.get_backend_name()

    def defers_locks(self) -> bool:
        return False  # By default, sqlite3 begins a transaction only at its first write.

    def connection_pools(self) -> list[ConnectionPool]:
        return connection_pools(self.binding)

    def broker_url(self, using: str) -> tuple[str, bool]:
        if using:
            raise SettingsError(f'the broker "database:{using}" names a Django database: write "database"')
        try:
            url = self.binding.url
        except SettingsError as error:
            raise SettingsError(f'the broker "database" is not known, because {error}. {NAME_THE_URL}') from None
        if url.get_backend_name() != "postgresql":
            raise SettingsError(
                f'the broker "database" must be PostgreSQL, and the bound database is {url.get_backend_name()}: '
                'write "sqlite:///postroom.db" if there is one machine, or "amqp://user@host/vhost" for RabbitMQ'
            )
        return url.set(drivername="postgresql").render_as_string(hide_password=False), False

    def inbox(self, queue: str, using: str | None) -> InboxStore:
        if using is not None:
            raise DeclarationError(
                f"queue {queue!r}: using={using!r} names a Django database; leave it out, and the bound "
                "database is used"
            )
        return SQLAlchemyInbox(queue, self.binding)

    def bridge(self, what: str) -> AsyncBridge:
        if self.binding.async_engine is None:
            raise DeclarationError(
                f"{what} cannot run once, because no async engine is bound: pass one to postroom.sqlalchemy.bind(), "
                "or make it synchronous"
            )
        return _Greenlets()

    def results(self, using: str | None) -> ResultsTable:
        return SQLAlchemyResults(self.binding)


class _Greenlets:
    """Implements ``runtime.database.AsyncBridge`` as SQLAlchemy implements its async API."""

    run = staticmethod(internals.run_in_greenlet)
    wait = staticmethod(internals.wait_in_greenlet)


def _joined_only_for_writes(queue: str, uses: list[SessionUse]) -> list[SessionUse]:
    """Returns the sessions that a publish joins only if they have written, because they would delay it for long.

    For a live event in a handler or a WebSocket, these are all sessions, unless one is managed or has an explicit
    transaction. In a background task, they are the request's sessions that the task has not used.
    """
    scope = sessions.scope.get()
    if scope is None:
        return []
    uses = [use for use in uses if not sessions.is_inherited(use)]  # Another task may be using those.
    if queue == EVENTS and scope.is_long:
        are_explicit = (writes_of(session).is_explicit() for use in uses if (session := use.session()) is not None)
        return [] if any(use.managed for use in uses) or any(are_explicit) else uses
    return list(filter(scope.is_left_over, uses))


def _has_written(use: SessionUse) -> bool:
    """Returns whether the session has uncommitted writes. Returns False if its transaction has failed, because that
    will never commit."""
    if (session := use.session()) is None:
        return False
    if sessions.was_not_awaited():  # the request's task may be using the connection
        return writes_of(session).evidence > Evidence.ONLY_READS
    return bool(writes_of(session).exist())
