"""Publishes with group commit: all calls that arrive during one transaction share the next."""

import sqlite3
import time
from contextlib import suppress
from operator import attrgetter

from postroom.base.system.threads import ServiceThread
from postroom.base.wire.headers import are_usual, key, supersedes, urgent
from postroom.base.wire.stream import is_stream
from postroom.brokers.tables.columns import encoded
from postroom.brokers.tables.publish import MAX_CALLS_PER_COMMIT, NOTIFY_HORIZON, PublishCall, TablePublisher, take

from . import faults, streams, wake
from .connection import CommitUnknown, Handle
from .origin import STORE, executor_of
from .schema import DELAYED, NEXT_URGENT, READY, declare
from .statements import DELETE_SUPERSEDED

INSERT_BATCH_SIZE = 10
"""How many events one statement inserts. One by one they take almost twice as long."""

# All rows share the first four values: queue, state, due and since. Each row has five more of its own.
_ROWS = [
    f"(?1, ?2, ?3, ?4, {', '.join(f'?{5 * row + column}' for column in range(5, 10))})"
    for row in range(INSERT_BATCH_SIZE)
]
# ``_INSERT[n]`` inserts n events.
_INSERT = [
    "INSERT INTO events (queue, state, due, since, published, id, headers, body, key)"  # noqa: S608
    f" VALUES {', '.join(_ROWS[:rows])}"
    for rows in range(INSERT_BATCH_SIZE + 1)
]

_INSERT_URGENT = f"""
INSERT INTO events (seq, queue, state, due, since, published, id, headers, body)
VALUES ({NEXT_URGENT}, ?, ?, ?, ?, ?, ?, ?, ?)
"""  # noqa: S608


class SQLitePublisher(TablePublisher):
    """The writer thread on SQLite. It costs two thread switches for each call, which cannot be avoided: in the
    calling thread a signal handler may raise or publish at any point, and the file would stay locked (see
    ``threads``). The timeout cannot interrupt a disk that hangs."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._handle = Handle(path)
        self._queues: dict[str, int] = {}
        self._opening = 0
        self._thread = ServiceThread("postroom-publisher", self._work, self._handle.disconnect)
        self._names = path, f"the disk that holds {path}"

    def _work(self, calls: list[PublishCall]) -> None:
        while calls:
            with self._handle.lock:
                taken = take(calls[:MAX_CALLS_PER_COMMIT])
                to_retry = self._commit_or_split(taken) if taken else []
            # Now that the lock is free: a caller may go on with a fork in C, and the child could not release it.
            for call in taken:
                if call in to_retry:
                    call.taken = False
                else:
                    call.gate.open()
            calls = to_retry + calls[MAX_CALLS_PER_COMMIT:]

    def _commit_or_split(self, calls: list[PublishCall]) -> list[PublishCall]:
        """Commits the calls together, or one by one if that fails, and records each failure on its call. Returns the
        calls to retry, because the file was locked and their deadlines have not passed."""
        try:
            self._commit(calls)
        except Exception as error:  # noqa: BLE001 - raised in the caller's thread
            self._handle.mend(error)
            if isinstance(error, CommitUnknown):
                for call in calls:
                    call.doubt(str(error), error)
            elif faults.busy(error):
                # ``retry_while_locked`` gives up a few milliseconds before the deadline.
                late = [call for call in calls if time.monotonic() >= call.deadline - 0.01]
                for call in late:
                    call.fail(faults.explain(error, self._path), error)
                return [call for call in calls if call not in late]
            elif len(calls) == 1:
                calls[0].fail(faults.explain(error, self._path), error)
            else:  # one call may be invalid, or too large for the free disk space
                return [again for call in calls for again in self._commit_or_split([call])]
        return []

    def _commit(self, calls: list[PublishCall]) -> None:
        deadline = min(call.deadline for call in calls)
        connection = self._handle.connection(deadline)
        is_first_write = self._opening != self._handle.openings
        if is_first_write:
            self._queues = {}
        numbers: dict[str, int] = {}
        with_urgent: set[str] = set()
        try:
            self._handle.begin(deadline)
            if is_first_write:
                STORE.claim(executor_of(connection), environment=None)
            for call in calls:
                if is_stream(call.queue):
                    streams.append(connection, call.queue, call.messages)
                elif self._insert(connection, call, numbers):
                    with_urgent.add(call.queue)
            sockets = {name: wake.waiting(connection, number) for name, number in numbers.items()}
            # A session whose prefetch is full may still take urgent events, so wake it too.
            for name in with_urgent:
                sockets[name] = sockets[name] or wake.subscribed(connection, numbers[name])
            self._handle.commit()
        finally:
            self._handle.end()
        self._opening = self._handle.openings
        self._queues.update(numbers)
        for name, number in numbers.items():
            wake_count = sum(_to_wake(call) for call in calls if call.queue == name)
            if sockets[name] and wake_count:
                with suppress(OSError):  # too many files are open: consumers also poll
                    wake.notify(
                        self._path, sockets[name], wake.ANYTHING if name in with_urgent else number, wake_count
                    )

    def _insert(self, connection: sqlite3.Connection, call: PublishCall, numbers: dict[str, int]) -> bool:
        """Inserts the events of a call, and returns whether any of them is urgent. Creates the queue if necessary,
        and stores its id in ``numbers`` under its name."""
        number = numbers.get(call.queue) or self._queues.get(call.queue) or declare(connection, call.queue)
        numbers[call.queue] = number
        now = time.time()
        # The columns state, due and since.
        timing = (READY, None, None) if call.due is None else (DELAYED, now + call.due - time.monotonic(), now)
        is_plain = all(map(are_usual, map(attrgetter("headers"), call.messages)))
        ordinary = call.messages if is_plain else [event for event in call.messages if not urgent(event.headers)]
        if len(ordinary) < len(call.messages):
            connection.executemany(
                _INSERT_URGENT,
                [
                    (number, *timing, event.published, event.id, encoded(event.headers), event.body)
                    for event in call.messages
                    if urgent(event.headers)
                ],
            )
        for start in range(0, len(ordinary), INSERT_BATCH_SIZE):
            values: list[object] = [number, *timing]
            messages = ordinary[start : start + INSERT_BATCH_SIZE]
            for message in messages:
                headers = encoded(message.headers)
                values += (
                    message.published,
                    message.id,
                    headers,
                    message.body,
                    None if is_plain else key(message.headers),
                )
            connection.execute(_INSERT[len(messages)], values)
        for message in () if is_plain else call.messages:
            if supersedes(message.headers):
                connection.execute(DELETE_SUPERSEDED, (call.queue, message.id))
        return len(ordinary) < len(call.messages)


def _to_wake(call: PublishCall) -> int:
    """Returns how many sessions to wake for this call: one for each ready event. Delayed events need one in all, or
    none if they are due beyond ``NOTIFY_HORIZON``."""
    if call.due is None:
        return len(call.messages)
    return 1 if call.due - time.monotonic() < NOTIFY_HORIZON else 0
