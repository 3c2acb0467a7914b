"""``bind``, which makes a database of SQLAlchemy the application's database."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from postroom.alembic import ignore_tables
from postroom.brokers.base import ResultsTable
from postroom.errors import DeclarationError, PostroomError, SettingsError
from postroom.outbox import connection as connections
from postroom.outbox.database import Database
from postroom.publish.publish import publish_now, surrounded
from postroom.relay.sources import Source, opened_with
from postroom.runtime.database import Inbox
from postroom.runtime.runtime import broker, current
from postroom.wire.message import Message

from .binding import Binding
from .sessions import joined_session

T = TypeVar("T")

NAME: Final = "default"
"""The name of the bound database's outbox in logs, checks and metrics."""


def bind(source: Any, other: Any = None, /, *, app: Any = None) -> None:
    """Makes this the application's database. Raises SettingsError."""
    binding = Binding([source] if other is None else [source, other], app)
    current().configuration.use_database(SQLAlchemyDatabase(binding))
    if "alembic" in sys.modules:  # its versions before 1.18 load no plugins
        ignore_tables()


class SQLAlchemyDatabase:
    """Implements ``runtime.database.ApplicationDatabase``."""

    def __init__(self, binding: Binding) -> None:
        self.binding = binding

    def publish(self, queue: str, messages: Sequence[Message], delay: float, using: str | None) -> None:
        if using is not None:
            raise PostroomError("using= names a database of Django's; with SQLAlchemy pass connection=session")
        session = joined_session(self.binding)
        if session is None:
            publish_now(queue, messages, delay)
        else:
            surrounded(
                queue, messages, lambda: connections.write(session, queue, messages, delay, current().transactions)
            )

    def cancel(self, queue: str, event_id: str, running: bool) -> bool | None:
        session = joined_session(self.binding)
        if session is None:
            return broker().cancel(queue, event_id, running)
        connections.write_cancellation(session, queue, event_id, running, current().transactions)
        return None

    def in_transaction(self) -> bool:
        return joined_session(self.binding) is not None

    def call_in_thread(self, act: Callable[[], T]) -> Awaitable[T]:
        return asyncio.to_thread(act)

    def open_transactions(self) -> int:
        return 0

    def outboxes(self) -> list[Source]:
        return [Source(NAME, lambda: self.open_outbox(NAME))]

    def open_outbox(self, name: str) -> Database:
        return opened_with(name, lambda: self.binding.blocking_engine.raw_connection())

    def broker_url(self, using: str) -> tuple[str, bool]:
        if using:
            raise SettingsError(f'the broker "database:{using}" names a database of Django\'s: write "database"')
        url = self.binding.url
        if url.get_backend_name() != "postgresql":
            raise SettingsError(
                f'the broker "database" must be PostgreSQL, and the bound database is {url.get_backend_name()}: '
                'write "sqlite:///postroom.db" if there is one machine, or "amqp://user@host/vhost" for RabbitMQ'
            )
        return url.set(drivername="postgresql").render_as_string(hide_password=False), False

    def inbox(self, queue: str, using: str | None) -> Inbox:
        raise DeclarationError(f"queue {queue!r}: once=True does not work with SQLAlchemy yet")

    def results(self, using: str | None) -> ResultsTable:
        raise DeclarationError("results cannot be kept with SQLAlchemy yet")
