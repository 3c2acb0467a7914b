"""The thread of an SQLite session. It owns the connection and works in turns, one transaction each: it runs the
loop's commands, makes due events ready, and claims the next events. Between turns it waits for a command, a datagram
from a publisher, or the next due time. Every half second it polls for other processes' changes."""

import asyncio
import math
import sqlite3
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from postroom.base.databases.origin import HeldBack
from postroom.brokers.tables.claims import SessionLost
from postroom.brokers.tables.session import TableSession
from postroom.brokers.tables.session_thread import SessionThread
from postroom.errors import BrokerError

from . import liveness, questions, replies, wake
from .connection import CommitUnknown, Handle
from .faults import busy, explain, is_permanent
from .lines import SQLiteLines
from .liveness import SessionRow, SQLiteRegistration
from .origin import STORE, executor_of
from .pauses import pauses
from .schema import BLOCKED, READY, declare
from .turn import SQLiteSubscription, SQLiteTurn, clock_was_set_back, enter, queues_with, restart_delays, standing

LOCK_TIMEOUT = 1.0  # seconds that one attempt waits for a locked file
LONG_LOCKED = 0.1  # seconds of waiting for the write lock, after which other sessions' expired leases are excused
LEADER_GRACE = 1.5 * liveness.PROBE_INTERVAL  # seconds for which idle sessions leave a due event to the oldest
LAST_LOCK_TIMEOUT = 4.0  # seconds that the last turn waits for a locked file


class SQLiteThread(SessionThread[SQLiteSubscription]):
    """The ``SessionThread`` for SQLite. The session keeps its events after an error, unless a commit is in doubt."""

    errors = (sqlite3.Error, BrokerError, OSError)

    def __init__(self, path: str, name: str, loop: asyncio.AbstractEventLoop, session: TableSession) -> None:
        super().__init__("sqlite", path, loop, session)
        self._path = path
        self._handle = Handle(path, LOCK_TIMEOUT)
        self._registration = SQLiteRegistration(path, name)
        self._registered = False
        self._names: dict[int, str] = {}  # the queues of the subscriptions, by id
        self._paused: set[int] = set()  # the paused and held queues at the last poll
        self._hold_ends = math.inf  # the monotonic time at which the first of those holds ends
        self._next_due: float | None = None
        self._renewed = self._mended = self._poll_at = 0.0
        self._version: tuple[int, int] | None = None

    def takes(self, queue: str) -> list[str]:
        return [queue]

    # All below runs in the thread.

    def _work(self) -> None:
        if not self._registered:
            self._register()
        now = time.monotonic()
        if now >= self._poll_at:
            self._poll(everyone=self._version is None)
            self._poll_at = min(now + liveness.PROBE_INTERVAL, self._hold_ends)
            self._subscriptions.rest(self._is_idle)
        if self._registered and self._has_work():
            self._turn()
        if self._registered and self.keyed:
            self._run_rounds()

    def _run_rounds(self) -> None:
        """Runs the rounds that are due in the queues with lines."""
        for queue, keyed in self.active_lines().items():
            subscription = self._subscriptions[queue]
            if not subscription.empty:
                subscription.empty = True
                keyed.on_arrived()
            if keyed.due > time.monotonic():
                continue
            try:
                deliveries = keyed.run()
            except SessionLost as error:
                self._lose(str(error))
                return
            except sqlite3.DataError, MemoryError:  # too large for one result
                if not keyed.halve_batch():
                    raise
                continue
            if deliveries:
                subscription.held += len(deliveries)
                self._post(self._session.arrived, deliveries)

    def _keep(self, subscriptions: Iterable[SQLiteSubscription]) -> None:
        """Makes these the current subscriptions to their queues, and updates their lines."""
        for subscription in subscriptions:
            self._subscriptions.put(subscription)
            self._names[subscription.id] = subscription.queue
            self._update_keyed(subscription, partial(self._new_lines, subscription))

    def _new_lines(self, subscription: SQLiteSubscription) -> SQLiteLines:
        session = self._registration.id
        socket = self._registration.socket
        address = None if socket is None else socket.address
        return SQLiteLines(self._path, self._handle, subscription.queue, subscription.id, session, address)

    def _new_turn(self, connection: sqlite3.Connection) -> SQLiteTurn:
        return SQLiteTurn(connection, self._registration, self._subscriptions, self._names)

    def _holds_events(self) -> bool:
        return any(subscription.held for subscription in self._subscriptions.active())

    def _has_work(self) -> bool:
        return (
            bool(self._taken or self.commands)
            or any(subscription.wants() for subscription in self._subscriptions.active())
            or (self._renewal_due() and self._holds_events())
            or (self._next_due is not None and self._next_due <= time.time())
        )

    def _renewal_due(self) -> bool:
        return time.monotonic() >= self._renewed + liveness.RENEW_INTERVAL

    def _next_work(self) -> float:
        if any(subscription.wants() for subscription in self._subscriptions.active()):
            return 0.0
        if not all(self._subscriptions[queue].empty for queue in self.active_lines()):
            return 0.0
        next_work = min(self._poll_at, self._next_round())
        if self._next_due is None:
            return next_work
        # Recomputed every half second, so a clock that jumps does no harm.
        return min(next_work, time.monotonic() + self._next_due - time.time())

    def _sleep(self, seconds: float) -> None:
        own_socket = self._registration.socket
        if own_socket is None:
            self.commands.sleep(seconds, None)
        elif self.commands.sleep(seconds, own_socket.socket.fileno()):
            self._receive(own_socket)

    def _receive(self, own_socket: wake.WakeSocket) -> None:
        queues, datagrams = own_socket.receive()
        if wake.ANYTHING in queues:
            self._poll_at = 0.0
        for number in queues & self._names.keys():
            self._subscriptions[self._names[number]].empty = False
        for asker, question in questions.decoded(datagrams):
            self._post(self._session.tell, partial(questions.answer, own_socket, asker, question))

    def _failed(self, error: Exception) -> tuple[str, bool]:
        reason = explain(error, self._path)
        if isinstance(error, CommitUnknown) and self._registered:
            self._lose(reason)  # it is unknown which events the session holds, so register again
        may_pass = isinstance(error, sqlite3.Error | HeldBack) and not is_permanent(error)
        if not self._registration.id and not may_pass:
            raise BrokerError(reason) from error
        self._registration.be_lenient()
        with self._handle.lock:
            self._handle.mend(error)
        return reason, busy(error)

    def _register(self) -> None:
        """Registers the session with all its subscriptions, at first and after a loss."""
        with self._handle.reading():
            pass  # makes the file, beside which the lock is
        self._registration.prepare()
        with self._handle.transaction() as connection:
            if reason := STORE.claim(executor_of(connection), environment=None):
                raise HeldBack(reason)
            session_id = self._registration.enter(connection)
            for subscription in self._subscriptions.activate_all():
                subscription.id = declare(connection, subscription.queue)
                if subscription.prefetch:
                    enter(connection, subscription, session_id)
        self._registration.id = session_id
        self._registered = True
        self._version = None
        self._poll_at = 0.0
        self._names.clear()
        self._keep(self._subscriptions.active())
        self._entered()

    def _turn(self) -> None:
        commands = self._take_commands()
        try:
            # Only settlements must be durable. If a power cut undoes a claim, its events are ready again, which is
            # correct. If it undoes a reply, the request has not been acknowledged either.
            durable = any(command.durable for command in commands)
            with self._handle.transaction(durable=durable) as connection:
                turn = self._new_turn(connection)
                results = turn.settle(commands)
                turn.claim()
                renew = self._renewal_due() and (bool(turn.deliveries) or self._holds_events())
                turn.write_state(renew=renew)
        except SessionLost as error:
            self._lose(str(error))
            return
        if renew:
            self._renewed = time.monotonic()
        if turn.subscribed:
            self._version = None
            self._poll_at = 0.0  # a new queue may be paused
        if turn.has_held_queue:  # A connection's own changes leave its data_version as it is.
            self._hold_ends = self._poll_at = 0.0
        self._next_due = turn.next_due
        self._conclude(turn)
        self._carried_out(results)

    def _conclude(self, turn: SQLiteTurn) -> None:
        """Applies a committed turn: keeps its subscriptions, delivers its events, and wakes other sessions."""
        self._keep(turn.subscriptions.values())
        for name, report in turn.reports:
            if name in self.keyed:
                report(self.keyed[name])
        if turn.deliveries:
            self._post(self._session.arrived, turn.deliveries)
        for sockets, queue in turn.to_wake:
            wake.notify(self._path, sockets, queue, len(sockets))

    def _poll(self, everyone: bool) -> None:
        """Polls for other processes' changes, does periodic cleanup, and releases the events of dead sessions.
        Reports a loss if this session's row is gone. With ``everyone``, probes all other sessions instead of a
        sample."""
        with self._handle.reading() as connection:
            ((changes,),) = connection.execute("PRAGMA data_version").fetchall()
            if (self._handle.openings, changes) != self._version or time.monotonic() >= self._hold_ends:
                self._read_changes(connection)
                self._version = (self._handle.openings, changes)
            dead = self._registration.dead(connection, everyone=everyone)
            is_check_due = time.monotonic() >= self._mended + liveness.RENEW_INTERVAL
            needs_repair = is_check_due and (not self._registration.complete() or replies.expired(connection))
            needs_repair = needs_repair or clock_was_set_back(connection)
        if needs_repair:
            with self._handle.transaction() as connection:
                self._registration.mend(connection)
                replies.delete_expired(connection)
                restart_delays(connection)
                self._next_due = standing(connection, self._registration.id)[1]
        if is_check_due:
            self._mended = time.monotonic()
        if not self._registered:
            self._lose(f"{self._path} was replaced")
        elif dead:
            self._remove(dead)

    def _remove(self, dead: list[SessionRow]) -> None:
        before = time.monotonic()
        with self._handle.transaction() as connection:
            turn = self._new_turn(connection)
            if time.monotonic() - before > LONG_LOCKED:
                self._registration.be_lenient()  # the file was locked, so nobody could renew a lease
            for other in dead:
                turn.came_back(self._registration.remove(connection, other))
            turn.find_waiting()
        self._conclude(turn)
        self._version = None

    def _read_changes(self, connection: sqlite3.Connection) -> None:
        self._registered, next_due = standing(connection, self._registration.id)
        ((leader,),) = connection.execute("SELECT min(id) FROM holds").fetchall()
        if next_due is None or leader == self._registration.id:
            self._next_due = next_due
        elif next_due != self._next_due:  # Otherwise a turn has found it, because a publisher has woken this session.
            self._next_due = next_due + LEADER_GRACE
        paused = pauses(connection)
        for number in (paused.keys() | self._paused) & self._names.keys():
            self._subscriptions.activate(self._names[number])
        self._paused = set(paused)
        self._hold_ends = time.monotonic() + min((pause.seconds for pause in paused.values()), default=math.inf)
        for number, has_urgent, has_others in queues_with(connection, READY):
            subscription = self._subscriptions.get(self._names.get(number, ""))
            if subscription is not None and subscription.prefetch:
                subscription.urgent = subscription.urgent or bool(has_urgent)
                subscription.empty = subscription.empty and not has_others
        if self.keyed:
            for number, _, _ in queues_with(connection, BLOCKED):
                self._subscriptions.activate(self._names.get(number, ""))
        for subscription in self._subscriptions.active():
            self._report_pause(subscription, paused.get(subscription.id))
            if subscription.demand is not None and subscription.prefetch:
                subscription.empty = False  # A round finds what has changed.

    def _lose(self, why: str, exclusive_until: float = 0.0) -> None:
        self._registered = False
        self._poll_at = 0.0
        for subscription in self._subscriptions.activate_all():
            subscription.held = subscription.held_urgent = 0
        super()._lose(why, exclusive_until)

    def _leave(self) -> None:
        if not self._registered:
            return
        commands = self._take_commands()
        self._handle.timeout = LAST_LOCK_TIMEOUT
        with suppress(SessionLost):
            if self.keyed:  # the last rounds store the delays of retries
                for subscription in self._subscriptions.activate_all():
                    subscription.prefetch = subscription.beyond = 0
                self._keep(self._subscriptions.active())
                self._turn()
                for keyed in self.keyed.values():
                    keyed.finish()
                commands = self._take_commands()
            with self._handle.transaction() as connection:
                turn = self._new_turn(connection)
                results = turn.settle(commands)
                turn.came_back(liveness.remove(connection, self._registration.id, returns=0))
                turn.find_waiting()
            self._conclude(turn)
            self._carried_out(results)

    def _close(self) -> None:
        self._handle.disconnect()
        self._registration.close()
