"""Publishes with group commit: all calls that arrive during one transaction share the next."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import psycopg

from postroom.base.system import process_hooks
from postroom.base.system.threads import ServiceThread, gate, sleep
from postroom.base.wire.headers import supersedes
from postroom.base.wire.stream import is_stream
from postroom.brokers.tables.columns import encoded
from postroom.brokers.tables.publish import MAX_CALLS_PER_COMMIT, NOTIFY_HORIZON, PublishCall, TablePublisher, take
from postroom.errors import BrokerError, PostroomError

from . import arrays, faults
from .cancellations import SUPERSEDE
from .connection import PostgreSQLConnection, Server
from .lanes import lane_of, notification
from .link import Link
from .origin import STORE
from .round_trip import Statement
from .schema import DECLARE, NOW

RETRY_INTERVAL: Final = 0.05
"""Seconds between attempts while the server is unavailable."""

IDLE_TIMEOUT: Final = 60.0
"""Seconds without a publish after which the connection is closed, because a server allows few connections."""

TASK_TIMEOUT: Final = 5.0

EXIT_TIMEOUT: Final = 1.0
"""Seconds that an exiting process waits for its pending notifications to be sent."""

BURST_GAP: Final = 0.002
"""The application's commits are a burst if they follow each other within so many seconds."""
BURST_INTERVAL: Final = 0.005
"""Seconds between the notifications for a burst. One for each commit would cost half as much as the enqueue."""

_NEW: Final = "unnest($1::float8[], $2::text[], $3::text[], $4::text[], $5::bytea[], $6::float8[])"
_COLUMNS: Final = "published, lane, id, headers, body"
_ROWS: Final = f"{_NEW} AS new ({_COLUMNS}, delay)"
_EVENTS: Final = f"INSERT INTO postroom.events ({_COLUMNS}) SELECT {_COLUMNS} FROM {_ROWS}"  # noqa: S608
_DELAYED: Final = f"INSERT INTO postroom.delayed (due, {_COLUMNS}) SELECT {NOW} + delay, {_COLUMNS} FROM {_ROWS}"  # noqa: S608
_ENTRIES: Final = f"""
INSERT INTO postroom.entries (published, stream, id, headers, body) SELECT {_COLUMNS} FROM {_ROWS}
"""  # noqa: S608
_EVENT: Final = f"INSERT INTO postroom.events ({_COLUMNS}) VALUES ($1, $2, $3, $4, $5)"  # noqa: S608
"""Inserts a single event, which is faster without arrays."""

_RECONNECT_STATES: Final = ("25006", "42P01", "3F000", "57P01", "57P03")
"""SQLSTATEs that a new connection may cure: the server is read-only, lacks the tables, or is shutting down."""


_Task = PublishCall | Callable[[], None] | str
"""Work for the thread: a call to publish, a function to run, or the payload of a notification."""
_Commit = tuple[Sequence[str], float | None]
"""The arguments of ``notify``."""


class PostgreSQLPublisher(TablePublisher):
    """The writer thread on PostgreSQL. It also runs the lookups, declarations and notifications for events that the
    application publishes in its own transactions."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._link = Link(server)
        self._thread: ServiceThread[_Task] = ServiceThread(
            "postroom-publisher", self._work, self._link.close, IDLE_TIMEOUT
        )
        self._bursts: ServiceThread[_Commit] = ServiceThread("postroom-notifier", self._announce_burst, lambda: None)
        self._burst_ends = 0.0
        self._names = server.shown, server.shown
        process_hooks.disconnect_at_exit(self, PostgreSQLPublisher._close_at_exit)

    def close(self) -> None:
        self._bursts.close(EXIT_TIMEOUT)
        super().close()

    def _close_at_exit(self) -> None:
        self._bursts.close(EXIT_TIMEOUT)
        self._thread.close(EXIT_TIMEOUT)

    def declare(self, queue: str) -> None:
        """Has the publisher's thread create the queue if it does not exist, ignoring database errors. Does not block,
        and does nothing for a stream."""
        if queue not in self._link.declared and not is_stream(queue):
            self._thread.put(lambda: self._try(lambda connection: self._declare(connection, {queue})))

    def notify(self, lanes: Sequence[str], due: float | None) -> None:
        """Wakes the consumers of events that another connection has published. ``lanes`` has each event's lane or
        stream, and ``due`` is by ``time.monotonic``. Does not block."""
        now = time.monotonic()
        is_burst = now < self._burst_ends
        self._burst_ends = now + BURST_GAP
        if is_burst:
            self._bursts.put((lanes, due))
        else:
            self._announce(lanes, due)

    def _announce_burst(self, commits: list[_Commit]) -> None:
        """Announces these commits together, and lets the next ones gather. The publisher's own thread cannot pause,
        because callers wait for it."""
        lanes_by_due: dict[float | None, list[str]] = {}
        for lanes, due in commits:
            lanes_by_due.setdefault(due, []).extend(lanes)
        for due, lanes in lanes_by_due.items():
            self._announce(lanes, due)
        sleep(BURST_INTERVAL)

    def _announce(self, lanes: Sequence[str], due: float | None) -> None:
        for lane, events in Counter(lanes).items():
            if payload := _payload(lane, events, due):
                self._thread.put(payload)

    def ask[T](self, act: Callable[[PostgreSQLConnection], T], seconds: float) -> T:
        """Returns the result of ``act``, run in the publisher's thread. Raises BrokerError, also on a timeout."""
        returned: list[T] = []
        failed: list[Exception] = []
        answered = gate()

        def run() -> None:
            try:
                with self._link.use(seconds) as connection:
                    returned.append(act(connection))
            except (psycopg.Error, PostroomError) as error:
                failed.append(error)
            answered.open()

        self._thread.put(run)
        if not answered.wait(seconds):
            raise BrokerError(f"{self._server.shown} has not answered for {round(seconds, 1):g} s")
        if failed:
            raise faults.failure(failed[0], self._server) from failed[0]
        return returned[0]

    # The publisher's own thread

    def _work(self, tasks: list[_Task]) -> None:
        calls = [task for task in tasks if isinstance(task, PublishCall)]
        while calls:
            calls = self._attempt(calls[:MAX_CALLS_PER_COMMIT]) + calls[MAX_CALLS_PER_COMMIT:]
        for task in tasks:
            if not isinstance(task, PublishCall | str):
                task()
        payloads = {task for task in tasks if isinstance(task, str)}
        if payloads:
            self._try(lambda connection: connection.execute(*connection.notifying(payloads)))

    def _try(self, do: Callable[[PostgreSQLConnection], object]) -> None:
        """Runs ``do`` on a best-effort basis, ignoring database errors."""
        with suppress(psycopg.Error, PostroomError), self._link.use(TASK_TIMEOUT) as connection:
            do(connection)

    def _attempt(self, calls: list[PublishCall]) -> list[PublishCall]:
        """Commits the calls in one transaction, notifies consumers, and wakes each caller with its outcome. Returns
        the calls to retry on a new connection. If the server rejects the batch, runs each call alone."""
        try:
            connection = self._link.connection()
            connection.give_up_at(max(call.deadline for call in calls))
            self._declare(connection, {call.queue for call in calls if not is_stream(call.queue)})
        except Exception as error:  # noqa: BLE001 - raised in the caller's thread
            return self._retry_or_fail(calls, error)
        calls = take(calls)
        if not calls:
            return []
        committed = False
        trip = None
        try:
            with connection.round_trip() as trip:
                for statement, values in _inserts(calls):
                    trip.execute(statement, values)
                end = trip.commit()
                payloads = _payloads(calls)
                if payloads:  # in a transaction of its own: it takes a lock that all commits share
                    trip.execute(*connection.notifying(payloads))
                    trip.commit()
                trip.receive(end)
                if trip.error is not None:
                    raise trip.error
                committed = True
                for call in calls:
                    call.gate.open()
        except Exception as error:  # noqa: BLE001 - raised in the caller's thread
            if committed:  # consumers also poll
                self._link.close()
                return []
            if trip is not None and trip.error is not None and faults.is_pooler_refusal(trip.error):
                return self._retry_or_fail(calls, trip.error)  # ``error`` is only the disconnection that follows it.
            if not connection.usable or (isinstance(error, psycopg.OperationalError) and error.sqlstate is None):
                self._link.close()
                for call in calls:
                    call.doubt(faults.explain(error, self._server), error)
                    call.gate.open()
                return []
            if getattr(error, "sqlstate", None) in _RECONNECT_STATES:
                return self._retry_or_fail(calls, error)
            for call in calls:
                call.taken = False
            if len(calls) > 1:  # retry each call alone, to isolate a bad one
                return [again for call in calls for again in self._attempt([call])]
            self._fail(calls[0], error)
        return []

    def _declare(self, connection: PostgreSQLConnection, queues: set[str]) -> None:
        new = queues - self._link.declared
        if new and not self._link.declared:  # This is the connection's first job.
            STORE.claim(connection.execute, self._server.environment)
        if new:
            connection.execute(DECLARE, [arrays.texts(sorted(new))])
            self._link.declared |= new

    def _retry_or_fail(self, calls: list[PublishCall], error: Exception) -> list[PublishCall]:
        """Disconnects after ``error``, which has kept these calls from being written. Returns the calls to retry,
        and first pauses if there are any. Fails the others: all if the error is permanent, or else those whose
        deadlines are near."""
        for call in calls:
            call.taken = False
        self._link.close()
        now = time.monotonic()
        to_retry = (
            [] if faults.is_permanent(error) else [call for call in calls if call.deadline > now + RETRY_INTERVAL]
        )
        for call in calls:
            if call in to_retry:
                call.obstacle = faults.explain(error, self._server)
            else:
                self._fail(call, error)
        if to_retry:
            sleep(RETRY_INTERVAL)
        return to_retry

    def _fail(self, call: PublishCall, error: Exception) -> None:
        call.fail(faults.explain(error, self._server), error)
        call.gate.open()


def _inserts(calls: list[PublishCall]) -> Iterator[Statement]:
    """Yields the statements that insert the messages of these calls, one for each table, and those that delete the
    events that they supersede."""
    superseded = [(call.queue, event.id) for call in calls for event in call.messages if supersedes(event.headers)]
    for queue, event_id in superseded:
        yield SUPERSEDE.format("$1", "$2"), (queue, arrays.text(event_id))
    if len(calls) == 1 and len(calls[0].messages) == 1 and _statement(calls[0]) is _EVENTS:
        (message,) = calls[0].messages
        lane = lane_of(calls[0].queue, message.headers)
        yield _EVENT, (message.published, lane, arrays.text(message.id), encoded(message.headers), message.body)
        return
    for statement in (_EVENTS, _DELAYED, _ENTRIES):
        if table_calls := [call for call in calls if _statement(call) is statement]:
            yield statement, _values(table_calls)


def _statement(call: PublishCall) -> str:
    if is_stream(call.queue):
        return _ENTRIES
    return _EVENTS if call.due is None else _DELAYED


def _payloads(calls: list[PublishCall]) -> set[str]:
    """Returns the notifications for these calls. Of the delayed events, only the earliest is announced."""
    delays = [call.due for call in calls if call.due is not None and not is_stream(call.queue)]
    ready = [call for call in calls if call.due is None or is_stream(call.queue)]
    lanes = Counter(lane_of(call.queue, message.headers) for call in ready for message in call.messages)
    payloads = {_payload(lane, events, None) for lane, events in lanes.items()}
    if delays:
        payloads.add(_payload("", 1, min(delays)))
    return payloads - {""}


def _payload(lane: str, events: int, due: float | None) -> str:
    """Returns a payload for ``PostgreSQLConnection.notify``, or an empty string if polling will find the events in
    time."""
    if due is None or is_stream(lane):
        return notification(lane, events)
    delay = due - time.monotonic()
    return f"due {max(0.0, delay)}" if delay < NOTIFY_HORIZON else ""


def _values(calls: list[PublishCall]) -> list[arrays.Array]:
    messages = [message for call in calls for message in call.messages]
    stream = is_stream(calls[0].queue)
    lanes = [
        call.queue if stream else lane_of(call.queue, message.headers) for call in calls for message in call.messages
    ]
    now = time.monotonic()
    delays = [max(0.0, call.due - now) if call.due else 0.0 for call in calls for _ in call.messages]
    return [
        arrays.floats([message.published for message in messages]),
        arrays.texts(lanes),
        arrays.texts([message.id for message in messages]),
        arrays.texts([encoded(message.headers) for message in messages]),
        arrays.blobs([message.body for message in messages]),
        arrays.floats(delays),
    ]
