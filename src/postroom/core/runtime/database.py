"""What Postroom needs from the application's database: to join a transaction, to record an id once, and to keep
results.

The integrations with Django and SQLAlchemy implement it. In other programs ``Runtime.database`` is None.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol

from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome

if TYPE_CHECKING:
    from postroom.brokers.interface.storage import ResultsTable

if TYPE_CHECKING:  # ``import postroom`` does without it
    from postroom.base.databases.connections import ConnectionPool


class UncommittedPublish:
    """A publish that waits for a commit. It has only the ids, because a transaction may publish a lot."""

    __slots__ = ("__weakref__", "ids", "queue")

    def __init__(self, queue: str, messages: Sequence[Message]) -> None:
        self.queue = queue
        self.ids = [message.id for message in messages]


class InboxStore(Protocol):
    """The deduplication records of one queue in one database. Any thread may use it."""

    def start(self) -> None:
        """Checks that ids can be recorded. Raises PostroomError if not, for example before a migration."""

    def recording(self, ids: Sequence[str], do: Callable[[list[int]], Any], messages: Sequence[Message] = ()) -> Any:
        """Calls ``do`` in a transaction that first records these ids, and returns its result. An exception rolls
        everything back. ``do`` receives the indexes of the ids that are new; of a repeated id, only the first. If a
        cancellation has recorded any of the ids, it raises ``CancelledId``, which is a Drop, instead.
        ``messages`` are the events with these ids, which may be later than what has recorded their ids.

        Do not implement this with a generator-based context manager. If a time limit interrupts one before its exit,
        the exit runs during garbage collection, inside the transaction of an unrelated event."""

    def record_cancellation(
        self,
        event_id: str,
        requested_at: float | None,
        do: Callable[[list[int]], Any] = bool,
        *,
        supersedes: bool = False,
    ) -> Any:
        """Does what ``recording`` does, and marks the record as that of a cancellation. It blocks the events that
        were published until ``requested_at``, or all if that is None. With ``supersedes``, the id counts as new
        if the event that has run was published before that time."""

    def record_at_commit(self, event_id: str, requested_at: float) -> bool:
        """Lets the commit of the caller's transaction record a cancellation, if there is one that ``recording``
        cannot join. Returns whether it did."""


class AsyncBridge(Protocol):
    """Lets an inbox and a table of results, which have blocking methods, work on the running event loop."""

    def run[T](self, act: Callable[[], T], /) -> Awaitable[T]:
        """Calls ``act`` in the current task. The loop goes on whenever ``act`` waits for the database."""

    def wait[T](self, awaitable: Awaitable[T], /) -> T:
        """Awaits something from within ``act``."""


class ApplicationDatabase(Protocol):
    """The databases of an application. ``using`` names one of them, and None is the default one."""

    def __hash__(self) -> int: ...

    # Joining a transaction

    def publish(self, queue: str, messages: Sequence[Message], delay: float, using: str | None) -> None:
        """Publishes as part of the open transaction, or at once if there is none."""

    async def apublish(self, queue: str, messages: Sequence[Message], delay: float) -> None:
        """Publishes as part of the calling task's transaction, without blocking the event loop."""

    def cancel(self, queue: str, event_id: str, running: bool) -> CancelOutcome:
        """Cancels an event at once, or in a transaction at the commit."""

    def in_transaction(self) -> bool:
        """Returns whether a publish or a cancellation on this thread would wait for a commit."""

    def uncommitted(self, event_id: str) -> UncommittedPublish | None:
        """Returns the latest publish of this event that waits for a commit of the caller's. It sends no query."""

    def prepare(self, transaction: Any) -> None:
        """Receives the ``outbox.rows.Transaction`` of a ``connection=`` before anything is written to it."""

    def bind_in(self, session: Any) -> Any:
        """Returns the engine or connection by which a session of SQLAlchemy reaches this database, or None."""

    def for_thread[T](self, act: Callable[[], T]) -> Callable[[], T]:
        """Returns a function that calls ``act`` on any thread as part of the calling task's transaction."""

    def call_in_transaction[T](self, act: Callable[[], T]) -> Awaitable[T]:
        """Calls a blocking function on another thread, as part of the calling task's transaction."""

    def for_task[T](self, start: Callable[[], Coroutine[Any, Any, T]]) -> Coroutine[Any, Any, T]:
        """Returns a coroutine that awaits ``start()`` in any task as part of the caller's transaction."""

    def can_wait(self) -> bool:
        """Returns whether the caller is blocking code on an event loop that can wait with ``call_blocking`` without
        blocking the loop, such as a listener of an async session."""

    def call_blocking[T](self, act: Callable[[], T]) -> T:
        """Calls a blocking function: on another thread where ``can_wait`` is true, and otherwise directly."""

    def around_step(self) -> AbstractContextManager[object]:
        """Returns a context manager for a step of a flow. At its end no event of the step waits any longer, unless
        its transaction has uncommitted changes."""

    def around_async_step(self) -> AbstractAsyncContextManager[object]:
        """Returns an async context manager that does for a step of an async flow what ``around_step`` does."""

    def call_in_thread[T](self, act: Callable[[], T]) -> Awaitable[T]:
        """Calls a blocking function from an async handler, on a thread where it may use the databases."""

    def open_transactions(self) -> int:
        """Returns how many transactions are open on this thread, whether nested or on several databases."""

    def outboxes(self) -> Sequence[Any]:
        """Returns the databases that have an outbox, each as a ``relay.sources.OutboxSource``."""

    def open_outbox(self, name: str) -> Any:
        """Opens the outbox of the database with this name, as ``Source.open`` does."""

    def broker_url(self, using: str) -> tuple[str, bool]:
        """Returns the URL of a database that is the broker too, and whether it has been given another name, as by a
        test runner. ``using`` is empty for the default database. Raises SettingsError."""

    def vendor(self) -> str:
        """Returns the kind of database that has the first of the ``outboxes``, such as ``postgresql``."""

    def defers_locks(self) -> bool:
        """Returns whether that database is SQLite with deferred transactions. One that has read then fails to write
        if another has written meanwhile."""

    def connection_pools(self) -> list[ConnectionPool]:
        """Returns the pools whose size is known, without connecting."""

    # Recording an id once, and keeping results

    def inbox(self, queue: str, using: str | None) -> InboxStore:
        """Returns the inbox of a queue, without connecting. Raises DeclarationError."""

    def bridge(self, what: str) -> AsyncBridge:
        """Returns the ``AsyncBridge`` with which async code uses the inbox and the results. Raises DeclarationError
        if ``what``, the name of an async handler or step, can have no transaction."""

    def results(self, using: str | None) -> ResultsTable:
        """Returns the table ``results``. Its statements take part in the open transaction, if there is one."""


class TestRelay(Protocol):
    """What takes the place of the outbox and the relay in a test with ``postroom.testing``, and in a replay."""

    may_use_outbox: bool
    """False if the application's database is in real use, so that its outbox must be neither written nor read."""

    def take(self, transaction: Any, rows: Sequence[Any]) -> bool:
        """Keeps rows of ``outbox.rows`` until their transaction commits. If it returns False, insert them."""

    def database(self, binding: Any) -> Any:
        """Returns the Connection or Engine of SQLAlchemy that the test uses instead of the bound one, or None."""

    def on_loop[T](self, act: Callable[[], T]) -> T:
        """Calls a function where it can use the test's async connections. Raises PostroomError."""

    def commit(self) -> None:
        """Publishes what the test has committed, and acts as if the transaction of Django's TestCase had too."""
