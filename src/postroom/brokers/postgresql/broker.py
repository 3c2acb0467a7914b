"""``PostgreSQLBroker``, which publishes events and administers queues. ``session_thread`` consumes them."""

import math
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs

from postroom.base.wire.message import Headers, Message
from postroom.base.wire.states import CancelOutcome
from postroom.base.wire.step_key import end_of_prefix
from postroom.base.wire.stream import Entry, StreamReader
from postroom.brokers.interface.administration import DeletedCallback, ignore_deleted
from postroom.brokers.questions import AnswerCallback, Question, ReportQuestion, is_for_holder
from postroom.brokers.segments import SegmentTables
from postroom.brokers.session import Listener, Session
from postroom.brokers.tables.broker import DISCARD_BATCH_SIZE, MOVE_BATCH_SIZE, Stored, TableBroker
from postroom.brokers.tables.columns import encoded, message
from postroom.brokers.tables.watch import own
lazy from postroom.brokers.tables.session import TableSession

from . import address, claims, deletion, faults, liveness, offsets
from . import statements as sql
from .connection import PostgreSQLConnection
from .controls import PostgreSQLControls
from .drain import taker
from .lanes import lane_of, queue_of
from .link import Link
from .origin import STORE
from .pauses import SET_PAUSED
from .publish import PostgreSQLPublisher
from .replies import PostgreSQLReplies
from .results import results
from .schema import DECLARE
from .streams import Reader, Streams
from .transactions import PostgreSQLTransactions
lazy from . import backlog, diagnose, questions
lazy from .history import PostgreSQLSegments
lazy from .session_thread import PostgreSQLThread

if TYPE_CHECKING:
    import asyncio  # a process that only publishes does not need these

    from postroom.base.databases.origin import Execute
    from postroom.base.finding import Finding
from postroom.base.problem import Problem

PURGE_BATCH_SIZE: Final = 5000


class PostgreSQLBroker(TableBroker):
    """Queues in the database that ``url`` names (see ``address.server``). The first use creates the tables. Counts
    above 10,000 are estimates."""

    statements = sql.STATEMENTS
    store = STORE
    _publisher: PostgreSQLPublisher

    def __init__(
        self,
        url: str,
        secrets: str | None = None,
        current_url: Callable[[], str] | None = None,
        publish_timeout: float = 5.0,
        environment: str | None = None,
    ) -> None:
        super().__init__()
        self._server = structs.replace(address.server(url, secrets, current_url), environment=environment)
        self.url = self._server.shown
        self._link = Link(self._server)
        self._publisher = PostgreSQLPublisher(self._server)
        self._streams: dict[int, Streams] = {}
        self.transactions = PostgreSQLTransactions(self._server, self._publisher, publish_timeout)
        self.results = results(self._server)
        self.controls = PostgreSQLControls(self._rows)

    def session(self, loop: asyncio.AbstractEventLoop, listener: Listener, name: str) -> Session:
        # The session shares this broker's connection for its queries, because a server allows few connections.
        return TableSession(loop, listener, self, partial(PostgreSQLThread, self._server, name, loop))

    def newest(self, stream: str) -> Entry:
        return self._publisher.ask(lambda connection: offsets.newest(connection, stream), Link.timeout)

    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> StreamReader:
        return Reader(own(self._streams, lambda: Streams(self._server)), stream, start, age)

    def delete_stream(self, stream: str) -> None:
        with self._separate_connection() as connection:
            connection.change(deletion.DELETE_STREAM, stream)

    def history_tables(self) -> SegmentTables:
        return PostgreSQLSegments(self._link)

    def diagnose(self, declared: Sequence[str] = ()) -> Generator[Finding, None, bool]:
        return (yield from diagnose.server(self._server))

    def hazards(self) -> list[Problem]:
        with faults.as_broker_error(self._server):
            return diagnose.hazards(self._link)

    @contextmanager
    def executing(self, *, changes: bool = False) -> Iterator[Execute]:
        with self._separate_connection() if changes else self._use() as connection:
            yield connection.execute
            if changes:
                connection.notify("")

    def risks(self) -> Iterator[tuple[str, Finding]]:
        return diagnose.risks(self._server)

    def close(self) -> None:
        super().close()
        for streams in self._streams.values():
            streams.close()
        with self._link.lock:
            self._link.close()

    def ask(self, question: Question, seconds: float, take: AnswerCallback) -> None:
        """Sends a question about an event to the sessions that hold it, or a request for reports to all live
        sessions, and passes their answers to ``take``."""
        if not isinstance(question, ReportQuestion) and is_for_holder(question):
            sessions = self._rows(sql.HOLDERS, question.queue, question.event)
        else:
            sessions = self._rows(liveness.LIVE)
        with faults.as_broker_error(self._server):
            questions.ask(self._link, [session for (session,) in sessions], question, seconds, take)

    def declare(self, queue: str, keys: bool = False) -> None:
        self._rows(DECLARE, [queue])

    def backlog_query(self, queues: Sequence[str]) -> str:
        return backlog.query(self._server.schema, queues)

    def purge(self, queue: str, on_deleted: DeletedCallback = ignore_deleted) -> int:
        deleted = 0
        is_listing = on_deleted([])
        with self._separate_connection() as connection:
            # The delayed first: those that become due meanwhile are found among the ready.
            while is_listing and (rows := connection.execute(sql.PURGE_SOME_DELAYED, (queue, PURGE_BATCH_SIZE))):
                deleted += len(rows)
                is_listing = on_deleted([message(*row) for row in rows])
            deleted += connection.change(sql.PURGE_DELAYED, queue)
            with taker(connection) as session:
                for page in session.pages(queue, PURGE_BATCH_SIZE):
                    events = session.messages(page) if is_listing else []
                    deleted += session.delete(page)
                    is_listing = on_deleted(events)
        return deleted

    def purge_dead(self, queue: str) -> int:
        with self._separate_connection() as connection:
            return connection.change("DELETE FROM postroom.dead WHERE queue = $1", queue)

    def delete_queue(self, queue: str) -> bool:
        with self._separate_connection() as connection:
            return deletion.delete_queue(connection, queue)

    def set_paused(self, queue: str, paused: bool) -> None:
        with self._use() as connection:
            connection.execute(SET_PAUSED, (queue, paused))
            connection.notify("")

    def is_paused(self, queue: str) -> bool:
        return bool(self._rows("SELECT 1 FROM postroom.queues WHERE name = $1 AND paused", queue))

    def add_dead(self, queue: str, letters: Sequence[Message]) -> None:
        rows = [  # No text may have a NUL character.
            (letter.published, letter.id.replace("\0", ""), encoded(letter.headers), letter.body)
            for letter in letters
        ]
        self.declare(queue)
        self._rows(sql.ADD_DEAD, queue, *map(list, zip(*rows, strict=True)))

    # See ``TableBroker``.

    def _rows(self, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        with self._use() as connection:
            return connection.execute(statement, values)

    def _rows_by_queue(self, statement: str, queues: Sequence[str], *values: Any) -> dict[str, list[tuple[Any, ...]]]:
        rows_by_queue: dict[str, list[tuple[Any, ...]]] = {queue: [] for queue in queues}
        for row in self._rows(sql.for_each_queue(statement), list(queues), *values):
            rows_by_queue[row[0]].append(row[1:])
        return rows_by_queue

    def _change(self, statement: str, rows: Sequence[Stored]) -> int:
        with self._use() as connection:
            return connection.change(statement, [number for number, _ in rows])

    def _requeue(self, queue: str, letters: Sequence[tuple[int, Headers]]) -> int:
        rows = [(number, lane_of(queue, headers), encoded(headers)) for number, headers in letters]
        with self._use() as connection:
            return connection.change(sql.REQUEUE, *map(list, zip(*rows, strict=True)))

    def _delete_waiting(self, queue: str, event_id: str) -> CancelOutcome:
        with self._use() as connection:
            liveness.remove_dead(connection)
            rows = connection.execute(sql.FIND, (queue, event_id))
            if sum(_delete(connection, lane, seq) for *_, lane, seq, holder in rows if holder is None):
                return CancelOutcome.CANCELLED
        return CancelOutcome.UNCONFIRMED if rows else CancelOutcome.TOO_LATE

    def _delete_even_if_held(self, queue: str, event_id: str) -> None:
        with self._use() as connection:
            for *_, lane, seq, _ in connection.execute(sql.FIND, (queue, event_id)):
                if lane is not None:
                    connection.change("DELETE FROM postroom.events WHERE lane = $1 AND seq = $2", lane, seq)

    def _delete_unheld(self, queue: str, events: Sequence[Stored], delayed: bool) -> list[Message]:
        deleted = []
        for number, event in events:
            with self._use() as connection:
                if _delete(connection, None if delayed else lane_of(queue, event.headers), number):
                    deleted.append(event)
        return deleted

    def _delete_unheld_items(self, queue: str, prefix: str) -> None:
        with self._use() as connection:
            liveness.remove_dead(connection)
            # The delayed first: those that become due meanwhile are found among the ready.
            connection.change(sql.DELETE_DELAYED_WITH_PREFIX, queue, prefix)
        rows = self._rows(sql.EVENTS_IN_RANGE, queue, prefix, end_of_prefix(prefix))
        for start in range(0, len(rows), DISCARD_BATCH_SIZE):
            for lane, events in groupby(rows[start : start + DISCARD_BATCH_SIZE], itemgetter(0)):
                with self._use() as connection:
                    _delete_ready(connection, lane, [seq for _, seq in events])

    def _change_headers(self, statement: str, queue: str, events: Sequence[Stored]) -> int:
        with self._use() as connection:
            rows = [(lane_of(queue, event.headers), number, encoded(event.headers)) for number, event in events]
            return sum(connection.change(statement, *row) for row in rows)

    def _take_ready(self, queue: str) -> Iterator[list[Message]]:
        with self._separate_connection() as connection, taker(connection) as session:
            for page in session.pages(queue, MOVE_BATCH_SIZE):
                yield session.messages(page)
                session.delete(page)

    def _notify(self, queue: str, events: int) -> None:
        with self._use() as connection:
            connection.notify(queue)

    def _replies(self) -> PostgreSQLReplies:
        return PostgreSQLReplies(self._server)

    @contextmanager
    def _use(self) -> Iterator[PostgreSQLConnection]:
        """Yields the shared connection. Raises BrokerError, also if the server does not answer in time."""
        with faults.as_broker_error(self._server), self._link.use() as connection:
            yield connection

    @contextmanager
    def _separate_connection(self) -> Iterator[PostgreSQLConnection]:
        """Yields a separate connection without a timeout, for slow work that must not block other calls."""
        link = Link(self._server)
        with closing(link), faults.as_broker_error(self._server), link.use(math.inf) as connection:
            yield connection


def _delete(connection: PostgreSQLConnection, lane: str | None, seq: int) -> int:
    """Deletes an event unless a session holds it, and returns the number of rows deleted. ``lane`` is None for a
    delayed event."""
    if lane is None:
        return connection.change(sql.STATEMENTS.delete_delayed, [seq])
    return _delete_ready(connection, lane, [seq])


def _delete_ready(connection: PostgreSQLConnection, lane: str, seqs: list[int]) -> int:
    """Deletes those of these events that no session holds, and returns their number."""
    with connection.round_trip() as trip:
        # While these are locked, no session claims events of the lane.
        schema = connection.server.schema
        for lock in (claims.lock_of_lines(schema, queue_of(lane)), claims.lock_of(schema, lane)):
            trip.execute("SELECT pg_advisory_xact_lock($1)", (lock,))
        deleted = trip.execute(sql.DELETE_READY, (lane, seqs))
        trip.commit()
        return deleted.rowcount
