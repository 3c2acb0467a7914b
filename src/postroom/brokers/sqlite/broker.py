"""``SQLiteBroker``, which publishes events and administers queues. ``session_thread`` consumes them."""

import json
import sqlite3
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from postroom.base.databases.batches import Batches
from postroom.base.wire.headers import key, supersedes, urgent
from postroom.base.wire.message import Headers, Message, new_id
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.base.wire.states import CancelOutcome
from postroom.base.wire.step_key import end_of_prefix
from postroom.base.wire.stream import Entry, PageCallback, StreamReader
from postroom.brokers.interface.administration import DeletedCallback, ignore_deleted
from postroom.brokers.polling import READ_BATCH_SIZE, PollingReader
from postroom.brokers.questions import AnswerCallback, Question, ReportQuestion, is_for_holder
from postroom.brokers.segments import SegmentTables
from postroom.brokers.session import Listener, Session
from postroom.brokers.tables.broker import DISCARD_BATCH_SIZE, MOVE_BATCH_SIZE, Stored, TableBroker
from postroom.brokers.tables.columns import encoded, message
from postroom.errors import BrokerError
lazy from postroom.brokers.tables.session import TableSession

from . import address, cleanup, deletion, faults, liveness, streams, wake
from . import statements as sql
from .connection import Handle
from .controls import SQLiteControls
from .origin import STORE, executor_of
from .publish import SQLitePublisher
from .results import results
from .schema import BLOCKED, DELAYED, READY, declare, queue_id
lazy from . import diagnose, questions
lazy from .history import SQLiteSegments
lazy from .replies import SQLiteReplies
lazy from .session_thread import SQLiteThread

if TYPE_CHECKING:
    import asyncio  # a process that only publishes does not need these

    from postroom.base.databases.origin import Execute
    from postroom.base.finding import Finding
    from postroom.base.problem import Problem


PURGE_BATCH_SIZE = 5000  # publishers get the write lock between batches

_ALL_SOCKETS = "SELECT socket FROM holds WHERE socket IS NOT NULL"


class SQLiteBroker(TableBroker):
    """Queues in the file that ``url`` names: ``sqlite:///`` and an absolute path, on a local disk.

    A missing file is created, readable only by its owner. To share it between users, give their group access to the
    file and its folder. Beside it are SQLite's ``-wal`` and ``-shm`` and the folders ``-consumers`` and
    ``-history``. Counts of ready events and dead letters above 10,000 are estimates."""

    statements = sql.STATEMENTS
    store = STORE

    def __init__(self, url: str) -> None:
        super().__init__()
        self.url = url
        self.path = address.path_of(url)
        self.file = Path(self.path)
        self._handle = Handle(self.path)
        self._opening_with_alive = 0
        self._publisher = SQLitePublisher(self.path)
        self.results = results(self.path)
        self.controls = SQLiteControls(self._rows, self._writing)

    def session(self, loop: asyncio.AbstractEventLoop, listener: Listener, name: str) -> Session:
        return TableSession(loop, listener, SQLiteBroker(self.url), partial(SQLiteThread, self.path, name, loop))

    def newest(self, stream: str) -> Entry:
        while not (rows := self._rows(streams.NEWEST, stream)):
            with self._writing() as connection:
                streams.append(connection, stream, [Message(new_id(), b"null", {}, time.time())])
        return streams.entry(*rows[0])

    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> StreamReader:
        follower = streams.StreamFollower(self.path, stream)
        after = follower.seek(time.time() - age) if start is None else start - 1
        return PollingReader(follower.entries, after, follower.close)

    def read_range(self, stream: str, start: int | None, age: float, last: int, take: PageCallback) -> None:
        if start is None:
            since = time.time() - age
            offset = self._rows(streams.BEFORE, stream, since)[0][0]
        else:
            offset = start - 1
        while rows := self._rows(streams.BEYOND, stream, offset, READ_BATCH_SIZE):
            page = [streams.entry(*row) for row in rows]
            offset = page[-1].offset
            take(page)
            if offset >= last:
                return
        raise BrokerError(f"the stream {stream!r} in {self.path} ends before offset {last}")

    def delete_stream(self, stream: str) -> None:
        with self._writing() as connection:
            connection.execute("DELETE FROM streams WHERE stream = ?", (stream,))

    def history_tables(self) -> SegmentTables:
        return SQLiteSegments(self.path, of_broker=True)

    def diagnose(self, declared: Sequence[str] = ()) -> Generator[Finding, None, bool]:
        return (yield from diagnose.file(Path(self.path)))

    def hazards(self) -> list[Problem]:
        self._rows("SELECT 1 FROM queues LIMIT 1")  # Raises for an unreadable file, which is no write problem.
        return diagnose.hazards(self._handle)

    @contextmanager
    def executing(self, *, changes: bool = False) -> Iterator[Execute]:
        with self._writing() if changes else self._reading() as connection:
            yield executor_of(connection)

    def clean_up(self) -> Batches:
        return cleanup.clean_up(self._handle)

    def close(self) -> None:
        super().close()
        self._handle.disconnect()

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        super().publish(queue, messages, delay, timeout)
        for event in messages:
            if supersedes(event.headers):
                with suppress(BrokerError):  # What is left was due and in a consumer's hand, so it counts as started.
                    for (published,) in self._rows(sql.LATEST_SUPERSEDED, queue, event.id):
                        self._cancel_superseded(queue, event.id, published)

    def ask(self, question: Question, seconds: float, take: AnswerCallback) -> None:
        """Sends a question about an event to the consumers that hold it, or a request for reports to all, and passes
        their answers to ``take``. Every user who may write the file can reach their sockets."""
        if not isinstance(question, ReportQuestion) and is_for_holder(question):
            rows = self._rows(sql.HOLDERS, question.queue, question.event)
        else:
            rows = self._rows(_ALL_SOCKETS)
        questions.ask(self.path, {socket for (socket,) in rows}, question, seconds, take)

    def declare(self, queue: str, keys: bool = False) -> None:
        if self._rows(deletion.IS_DECLARED, queue):
            return
        with self._writing() as connection:
            declare(connection, queue)

    def purge(self, queue: str, on_deleted: DeletedCallback = ignore_deleted) -> int:
        self._release_dead_sessions()
        # READY comes last, to catch the events that become ready meanwhile.
        states = (DELAYED, BLOCKED, READY)
        deleted = sum(self._delete(queue, "events", f"state = {state} AND", on_deleted) for state in states)
        with self._writing() as connection:  # the next consumer builds them again, without the deleted events
            connection.execute("DELETE FROM lines WHERE queue = (SELECT id FROM queues WHERE name = ?)", (queue,))
        return deleted

    def purge_dead(self, queue: str) -> int:
        return self._delete(queue, "dead", "", ignore_deleted)

    def delete_queue(self, queue: str) -> bool:
        self._release_dead_sessions()
        with self._writing() as connection:
            return deletion.delete_queue(connection, queue)

    def set_paused(self, queue: str, paused: bool) -> None:
        with self._writing() as connection:
            number = declare(connection, queue)
            connection.execute("UPDATE queues SET paused = ? WHERE id = ?", (int(paused), number))
            if not paused:
                connection.execute("DELETE FROM held_queues WHERE queue = ?", (number,))
            if queue == ALL_QUEUES:
                # The row is no queue, so it must not be listed.
                connection.execute("INSERT OR IGNORE INTO deleted_queues VALUES (?)", (number,))
                sockets = [socket for (socket,) in connection.execute(_ALL_SOCKETS)]
            else:
                sockets = wake.subscribed(connection, number)
        wake.notify(self.path, sockets, wake.ANYTHING, len(sockets))

    def is_paused(self, queue: str) -> bool:
        return bool(self._rows("SELECT 1 FROM queues WHERE name = ? AND paused = 1", queue))

    def add_dead(self, queue: str, letters: Sequence[Message]) -> None:
        with self._writing() as connection:
            number = declare(connection, queue)
            connection.executemany(
                "INSERT INTO dead (queue, published, id, headers, body) VALUES (?, ?, ?, ?, ?)",
                [(number, letter.published, letter.id, encoded(letter.headers), letter.body) for letter in letters],
            )

    # See ``TableBroker``.

    def _rows(self, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        with self._reading() as connection:
            if self._opening_with_alive != self._handle.openings:  # Defining it again would recompile all statements.
                connection.create_function("alive", 1, partial(liveness.alive, self.path))
                self._opening_with_alive = self._handle.openings
            # SQLite knows no lists.
            texts = [json.dumps(value) if isinstance(value, list) else value for value in values]
            return connection.execute(statement, texts).fetchall()

    def _change(self, statement: str, rows: Sequence[Stored]) -> int:
        with self._writing() as connection:
            return connection.executemany(statement, [(number, event.id) for number, event in rows]).rowcount

    def _requeue(self, queue: str, letters: Sequence[tuple[int, Headers]]) -> int:
        with self._writing() as connection:
            rows = [(urgent(headers), encoded(headers), key(headers), number) for number, headers in letters]
            connection.executemany(sql.REQUEUE, rows)
            numbers = [(number,) for number, _ in letters]
            return connection.executemany("DELETE FROM dead WHERE seq = ?", numbers).rowcount

    def _delete_waiting(self, queue: str, event_id: str) -> CancelOutcome:
        self._release_dead_sessions()
        with self._writing() as connection:
            for statement in (sql.DELETE_DELAYED, sql.DELETE_WAITING):
                if connection.execute(statement, (queue, event_id)).rowcount:
                    return CancelOutcome.CANCELLED
        return CancelOutcome.UNCONFIRMED if self._rows(sql.HOLDERS, queue, event_id) else CancelOutcome.TOO_LATE

    def _delete_even_if_held(self, queue: str, event_id: str) -> None:
        with self._writing() as connection:
            connection.execute(sql.DELETE_NOT_DELAYED, (queue, event_id))

    def _delete_unheld(self, queue: str, events: Sequence[Stored], delayed: bool) -> list[Message]:
        with self._writing() as connection:
            return [
                event
                for number, event in events
                if connection.execute(sql.DELETE_UNHELD, (number, event.id)).rowcount
            ]

    def _delete_unheld_items(self, queue: str, prefix: str) -> None:
        self._release_dead_sessions()
        values = queue, prefix, end_of_prefix(prefix), DISCARD_BATCH_SIZE
        deleted = DISCARD_BATCH_SIZE
        while deleted == DISCARD_BATCH_SIZE:
            with self._writing() as connection:
                deleted = connection.execute(sql.DELETE_UNHELD_RANGE, values).rowcount

    def _change_headers(self, statement: str, queue: str, events: Sequence[Stored]) -> int:
        rows = [(encoded(event.headers), number, event.id) for number, event in events]
        with self._writing() as connection:
            return connection.executemany(statement, rows).rowcount

    def _take_ready(self, queue: str) -> Iterator[list[Message]]:
        self._release_dead_sessions()
        start = (-1 << 62,)  # below the numbers of all urgent events
        for page in self._pages("SELECT max(seq) FROM events", sql.READY_TO_MOVE, queue, start, MOVE_BATCH_SIZE):
            events = [(number, message(*rest)) for number, *rest in page]
            yield [event for _, event in events]
            self._change(self.statements.delete_delayed, events)

    def _notify(self, queue: str, events: int) -> None:
        with self._reading() as connection:
            number = queue_id(connection, queue)
            sockets = [] if number is None else wake.waiting(connection, number)
        wake.notify(self.path, sockets, number or wake.ANYTHING, events)

    def _replies(self) -> SQLiteReplies:
        return SQLiteReplies(self.path)

    def _release_dead_sessions(self) -> None:
        """Removes dead sessions and their files, and makes their events ready, in case no consumer is running that
        would do it."""
        dead = self._rows(sql.DEAD_SESSIONS)
        if dead:
            with self._writing() as connection:
                for row in dead:
                    session = liveness.SessionRow(*row)
                    liveness.remove(connection, session.id, returns=1)
                    liveness.delete_files(self.path, session)

    def _delete(self, queue: str, table: str, condition: str, on_deleted: DeletedCallback) -> int:
        """Deletes the queue's current rows from ``table`` in batches, and returns their number. ``condition`` is
        empty, or a further SQL condition that ends with ``AND``."""
        ((last,),) = self._rows(f"SELECT max(seq) FROM {table}")  # noqa: S608
        page = f"""{table} WHERE seq IN (
    SELECT seq FROM {table} WHERE {condition} queue = (SELECT id FROM queues WHERE name = ?) AND seq <= ?
    LIMIT {PURGE_BATCH_SIZE})
"""  # noqa: S608
        select = f"SELECT id, body, headers, published FROM {page}"  # noqa: S608
        deleted = 0
        is_listing = on_deleted([])
        while True:
            with self._writing() as connection:
                rows = connection.execute(select, (queue, last)).fetchall() if is_listing else []
                batch_count = connection.execute(f"DELETE FROM {page}", (queue, last)).rowcount  # noqa: S608
            is_listing = on_deleted([message(*row) for row in rows])
            deleted += batch_count
            if batch_count < PURGE_BATCH_SIZE:
                return deleted

    @contextmanager
    def _reading(self) -> Iterator[sqlite3.Connection]:
        with faults.as_broker_error(self.path), self._handle.reading() as connection:
            yield connection

    @contextmanager
    def _writing(self) -> Iterator[sqlite3.Connection]:
        with faults.as_broker_error(self.path), self._handle.transaction() as connection:
            yield connection
