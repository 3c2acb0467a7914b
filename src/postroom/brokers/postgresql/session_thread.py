"""The thread of a PostgreSQL session. It owns a connection and works in turns, one round trip each (``turn``).
Between turns it waits for a command from the loop, a notification, or the next due time. Every second it polls for
other processes' changes."""

import asyncio
import heapq
import math
import time
from collections.abc import Iterable
from functools import partial
from operator import attrgetter
from typing import Any, Final, cast

import psycopg

from postroom.base.databases.origin import HeldBack
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.lines.subscription import LinesState
from postroom.brokers.session import Listener
from postroom.brokers.tables import answers
from postroom.brokers.tables.claims import LEASE, Pause, SessionLost
from postroom.brokers.tables.commands import SessionCommand
from postroom.brokers.tables.session import TableSession
from postroom.brokers.tables.session_thread import SessionThread
from postroom.errors import BrokerError

from . import indexes, line_statements, liveness, poll, turn
from .connection import PostgreSQLConnection, Server
from .epoch import RECONNECT_GRACE
from .expired import delete_expired
from .faults import explain, is_permanent
from .lanes import LINES, QUESTION, SUBSCRIBERS, is_called, lanes, queue_of
from .lines import PostgreSQLLines
from .link import ListeningLink
from .notification_rate import NotificationRate
from .origin import STORE
from .pauses import PAUSES
from .promoter import Promoter
from .round_trip import PendingResult
from .schema import ARRIVAL_INDEX, DECLARE
from .sweep import Sweep
from .timer import Timer
from .turn import ClaimRow, PendingStatement, PostgreSQLSubscription, PostgreSQLTurn

PASS_ON_INTERVAL: Final = 0.05
"""The minimum seconds between two notifications that pass events on to other sessions."""
RESUME_INTERVAL: Final = 1.0
"""Seconds between two attempts to settle the events whose rows another transaction has locked."""
MAX_ROUNDS: Final = 8
"""The most rounds of queues with lines between two turns."""
SILENCE_WITH_KEYS: Final = 2 / 3
"""A session that holds ordered or limited events gives up a silent connection after this share of
``RECONNECT_GRACE``, so that its consumer can stop them in time. Any other waits for a whole lease."""
MIN_TIMEOUT: Final = 2.0
"""The minimum seconds that the server gets for an answer, because this process may have been suspended."""


class PostgreSQLThread(SessionThread[PostgreSQLSubscription]):
    """The ``SessionThread`` for PostgreSQL. A lost connection invalidates all deliveries. The next connection
    registers a new session, which adopts the claims that have not been released meanwhile, and redelivers their
    events."""

    errors = (psycopg.Error, BrokerError)

    def __init__(self, server: Server, name: str, loop: asyncio.AbstractEventLoop, session: TableSession) -> None:
        super().__init__("postgresql", server.shown, loop, session)
        self._link = ListeningLink(server, f"postroom: {name}")
        self._connection: PostgreSQLConnection | None = None
        self._lease = liveness.SessionLease(name)
        self._poll_timer = poll.PollTimer(self._link)
        self._promoter = Promoter()
        self._sweep = Sweep()
        self._flood = NotificationRate()
        self._ranks = poll.SubscriberRanks(self._subscriptions.read_only, self._flood)
        self._snapshot: str | None = None  # of the last poll
        self._has_arrival_index = False
        self._paused: set[str] = set()  # the paused and held queues at the last poll
        self._in_hand: dict[int, ClaimRow] = {}
        # The commands whose answers wait for a locked row.
        self._postponed: list[tuple[SessionCommand, PendingStatement]] = []
        self._resume_timer = Timer(math.inf)
        self._expiry_timer = Timer()
        self._pass_on_timer = Timer()

    def takes(self, queue: str) -> list[str]:
        """Returns the queue's lanes that this session knows of, or all lanes if it has not subscribed yet."""
        subscription = self._subscriptions.read_only.get(queue)
        if subscription is None:
            return lanes(queue)
        return list(subscription.lanes)

    def _work(self) -> None:
        connection = self._connection or self._register()
        now = time.monotonic()
        if self._poll_timer.is_due(now):
            self._set_deadline(connection)
            self._poll(connection)
        if self._promoter.timer.is_due(now):
            self._set_deadline(connection)
            self._promoter.promote(connection)
            self._poll_timer.bring_forward()
        if self._taken or self.commands or self._wants_events() or self._resume_timer.is_due(now):
            self._turn(connection)
        if self._poll_timer.at:  # a new subscription learns first whether its keys are held back
            self._run_rounds(connection, time.monotonic())
        if self._link.can_listen:
            self._listen_or_poll(connection, time.monotonic())
        elif self._in_hand:
            self._poll_timer.on_busy(time.monotonic())

    def _run_rounds(self, connection: PostgreSQLConnection, until: float) -> None:
        """Runs a round for the queues with lines whose round is due by the monotonic time ``until``. Of many, only
        those that have waited longest get one, so that the plain queues have their turn in between."""
        due = [keyed for keyed in self.active_lines().values() if keyed.due <= until]
        for keyed in heapq.nsmallest(MAX_ROUNDS, due, key=attrgetter("due")):
            self._set_deadline(connection)
            deliveries = keyed.run()
            if deliveries:
                self._post(self._session.arrived, deliveries)

    def _new_turn(self, connection: PostgreSQLConnection) -> PostgreSQLTurn:
        lease = self._lease
        return PostgreSQLTurn(
            connection, lease.session, lease.epoch, self._subscriptions, in_hand=self._in_hand, keyed=self.keyed
        )

    def _update_lines(self, connection: PostgreSQLConnection, queues: Iterable[str]) -> None:
        for subscription in filter(None, map(self._subscriptions.get, queues)):
            self._update_keyed(subscription, partial(self._new_lines, connection, subscription))

    def _new_lines(self, connection: PostgreSQLConnection, subscription: PostgreSQLSubscription) -> PostgreSQLLines:
        return PostgreSQLLines(connection, self._lease.session, subscription, self._new_turn(connection).receive)

    def _listen_or_poll(self, connection: PostgreSQLConnection, now: float) -> None:
        """Stops listening during a flood of notifications, and starts again afterwards."""
        listening = not self._flood.prefers_polling(now)
        if listening != self._link.listening:
            self._set_deadline(connection)
            self._link.set_listening(connection, listening=listening)
            self._poll_timer.bring_forward()  # The poll finds what was not announced.
            self._ranks.fleet = None

    def _set_deadline(self, connection: PostgreSQLConnection) -> None:
        """Limits how long the next statements wait for the server: a whole lease, or less than ``RECONNECT_GRACE``
        while the session holds ordered or limited events."""
        now = time.monotonic()
        if any(subscription.is_exclusive and subscription.held for subscription in self._subscriptions.active()):
            silence_ends = self._lease.confirmed_at + SILENCE_WITH_KEYS * RECONNECT_GRACE
            connection.give_up_at(max(silence_ends, now + MIN_TIMEOUT))
        else:
            connection.give_up_at(now + LEASE)

    def _next_work(self) -> float:
        if self._connection is None or self._wants_events():
            return 0.0
        return min(self._poll_timer.at, self._promoter.timer.at, self._resume_timer.at, self._next_round())

    def _wants_events(self) -> bool:
        return any(subscription.wanted() for subscription in self._subscriptions.active())

    def _sleep(self, seconds: float) -> None:
        if self._hear() or self.commands.sleep(seconds, self._link.fileno()):
            self._hear()

    def _hear(self) -> bool:
        """Handles the pending notifications, and returns whether there were any."""
        payloads = self._link.hear()
        self._flood.add(time.monotonic(), len(payloads))
        for payload in payloads:
            self._notified(payload)
        return bool(payloads)

    def _notified(self, payload: str) -> None:
        """Handles one notification. ``PostgreSQLConnection.notify`` lists the payloads."""
        name, _, called = payload.partition(" ")
        if not payload or payload == f"{QUESTION} {self._lease.session}":
            self._poll_timer.bring_forward()
        elif name == SUBSCRIBERS:
            if called:
                self._ranks.stale.add(called)
            else:
                self._ranks.stale.update(self._subscriptions.read_only)
            self._poll_timer.bring_forward()
        elif name == "due" and _is_number(called):
            self._promoter.on_delayed(float(called))
        else:
            subscription = self._subscriptions.get(queue_of(name))
            if subscription is not None:
                self._called(subscription, name, called)

    def _called(self, subscription: PostgreSQLSubscription, name: str, called: str) -> None:
        """Marks the lane ``name`` as having events after a notification, unless ``called`` (see ``is_called``)
        addresses other sessions. Passes the notification on if this session cannot take the events. Without
        ``called``, marks all lanes of the queue. An unknown lane triggers a poll."""
        lane = subscription.lanes.get(name)
        keyed = self.keyed.get(subscription.queue)
        if name.endswith(LINES):
            if keyed is not None:
                keyed.request_round()
        elif lane is None:
            self._poll_timer.bring_forward()  # the first events with keys
        elif keyed is not None:
            if not called and name == subscription.queue:
                subscription.expect_events()
                keyed.on_arrived()
            elif not called or is_called(called, subscription.rank, subscription.sessions):
                lane.empty = False
                keyed.on_arrived()
        elif not called:
            subscription.expect_events()
        elif is_called(called, subscription.rank, subscription.sessions):
            lane.empty = False
            if subscription.room(lane) <= 0:
                self._pass_on({name})

    def _pass_on(self, lanes: set[str]) -> None:
        """Notifies all subscribers of these lanes, whose events this session has no room for. Does nothing within
        ``PASS_ON_INTERVAL`` of the last time."""
        now = time.monotonic()
        if self._connection is not None and self._pass_on_timer.is_due(now):
            self._pass_on_timer.at = now + PASS_ON_INTERVAL
            self._set_deadline(self._connection)
            self._connection.notify(*lanes)

    def _failed(self, error: Exception) -> tuple[str, bool]:
        why = explain(error, self._link.server)
        if not self._lease.session and is_permanent(error) and not isinstance(error, liveness.EpochEnded | HeldBack):
            raise BrokerError(why) from error
        registered = self._connection is not None
        self._close()
        if registered:
            self._in_hand.clear()
            for subscription in self._subscriptions.activate_all():
                subscription.is_new = True
                subscription.held = subscription.held_urgent = 0
                subscription.postponed.clear()
                subscription.expect_events()
            self._lease.previous.add(self._lease.session)
            self._lose(why, self._lease.confirmed_at + RECONNECT_GRACE)
        return why, False

    def _leave(self) -> None:
        if self._connection is not None:
            for subscription in self._subscriptions.activate_all():
                subscription.prefetch = 0
            self._resume_timer.bring_forward()
            self._turn(self._connection)
            for keyed in self.keyed.values():
                keyed.finish()
            liveness.leave(self._connection, self._lease.session)
            if self.keyed:
                self._connection.notify("")

    def _close(self) -> None:
        self._connection = None
        self._link.close()
        for command, _ in self._postponed:
            self._answer(command, result=False)
        self._postponed.clear()

    def _register(self) -> PostgreSQLConnection:
        connection = self._link.connection()
        self._set_deadline(connection)
        active = [subscription for subscription in self._subscriptions.activate_all() if subscription.prefetch]
        queues = [subscription.queue for subscription in active]
        connection.execute(DECLARE, (queues,))  # first, so that a read-only server says that it is one
        if reason := STORE.claim(connection.execute, connection.server.environment):
            raise HeldBack(reason)
        indexes.build_in_background(connection)
        began = time.monotonic()
        registration = liveness.register(connection, self._lease.name, self._lease.session)
        connection.execute(turn.SUBSCRIBE, (registration.session, [subscription.name for subscription in active]))
        was_reset = self._lease.begin(registration, began)
        if was_reset:
            self._post(self._session.tell, lambda listener: listener.on_database_reset())
        self._connection = connection
        self._poll_timer.bring_forward()
        self._sweep.timer.bring_forward()
        self._snapshot = self._ranks.fleet = None
        self._has_arrival_index = False
        self._update_lines(connection, self._subscriptions.read_only)
        if queues:
            connection.notify(SUBSCRIBERS)
        self._entered()
        return connection

    def _turn(self, connection: PostgreSQLConnection) -> None:
        self._set_deadline(connection)
        current = self._new_turn(connection)
        if self._resume_timer.is_due(time.monotonic()):
            self._resume_timer.at = math.inf
            current.resume()
        results = [command.act(current) for command in self._take_commands()]
        current.run()
        self._update_lines(connection, current.changed)
        self._ranks.stale |= current.joined_or_left
        if any(subscription.postponed for subscription in self._subscriptions.active()):
            self._resume_timer.bring_forward(time.monotonic() + RESUME_INTERVAL)
        if current.subscribed or current.has_held_queue:
            self._poll_timer.bring_forward()  # a new queue may be paused, or have lanes for keys
        if current.deliveries:
            self._post(self._session.arrived, current.deliveries)
        if current.more:
            self._pass_on(current.more)
        commands = [*self._postponed, *zip(self._taken, results, strict=True)]
        self._postponed = []
        self._taken = []
        for command, result in commands:
            if not isinstance(result, PendingStatement):
                self._answer(command, result)
            elif result.postponed:
                self._postponed.append((command, result))
            else:
                self._answer(command, result.outcome())

    def _poll(self, connection: PostgreSQLConnection) -> None:
        now = time.monotonic()
        self._poll_timer.restart(now)
        self._promoter.before_poll(now)
        if self._lease.previous:
            self._adopt(connection)
        self._read_changes(connection, now)
        now = time.monotonic()
        self._lease.renew(connection, now)
        if self._lease.removal_timer.is_due(now):
            for lane in liveness.remove_dead(connection, self._lease.session):
                self._notified(lane)
        if self._expiry_timer.is_due(now):
            self._expiry_timer.at = now + delete_expired(connection)
        if self._sweep.timer.is_due(now):
            self._sweep_lanes(connection)
            if not self._has_arrival_index:
                self._has_arrival_index = all(index.name != ARRIVAL_INDEX for index in indexes.missing(connection))
        self._subscriptions.rest(self._is_idle)

    def _adopt(self, connection: PostgreSQLConnection) -> None:
        """Takes over the claims of this consumer's previous sessions, and redelivers their events."""
        began = time.monotonic()
        claims = self._lease.adopt(connection)
        adopted = [ClaimRow(claim, lane, 0) for claim, lane in claims if not lane.endswith(LINES)]
        if adopted and not self._lease.previous:
            # Fetching the events may wait for a locked table. Their handlers go on as long as this is repeated in
            # time.
            self._post(self._session.tell, lambda listener: listener.on_lease_extended(began + RECONNECT_GRACE))
            connection.give_up_at(began + SILENCE_WITH_KEYS * RECONNECT_GRACE)
        current = self._new_turn(connection)
        current.adopt(adopted)
        if current.deliveries:
            self._post(self._session.adopted, current.deliveries)
        for queue in {delivery.queue for delivery in current.deliveries}:
            self._subscriptions[queue].paused = False  # a pause is reported again, so that these go back

    def _sweep_lanes(self, connection: PostgreSQLConnection) -> None:
        """Runs the ``Sweep`` on the queues of which this session is the first subscriber. Notifies the lanes that
        have ready events, if they were thought to be empty."""
        ready = self._sweep.run(connection, self._should_sweep)
        for lane in ready:
            subscription = self._subscriptions[queue_of(lane)]
            if lane not in subscription.lanes:
                subscription.add_shards()
            known = subscription.lanes.get(lane)
            if known is not None and known.empty:
                known.empty = False
                connection.notify(lane)
        with_lines = {queue_of(lane) for lane in ready} & self.keyed.keys()
        self._sweep.rebuild_incomplete_lines({queue: self.keyed[queue] for queue in with_lines})

    def _should_sweep(self, lane: str) -> bool:
        queue = queue_of(lane)
        subscription = self._subscriptions.read_only.get(queue)
        if subscription is None or not subscription.prefetch or subscription.rank > 0:
            return False
        # The position of a queue with lines stays before all its events, so the sweep finds any that is there.
        return queue not in self.keyed or self.keyed[queue].is_drained

    def _read_changes(self, connection: PostgreSQLConnection, now: float) -> None:
        """Updates the subscriptions with what other processes have changed: new events, pauses, ranks and the next
        due time. Passes pauses and questions on to the loop. Raises SessionLost if the session was removed."""
        subscribed = [subscription for subscription in self._subscriptions.active() if subscription.prefetch]
        new = [subscription.queue for subscription in subscribed if subscription.is_new]
        with_lines = [subscription.queue for subscription in subscribed if subscription.queue in self.keyed]
        max_arrivals = 0
        if self._has_arrival_index:
            max_arrivals = poll.ARRIVALS_PER_QUEUE * len(self._subscriptions)
        previous = self._snapshot
        arrived = keyed = changes = None
        with connection.round_trip() as trip:
            standing = trip.execute(
                poll.STANDING, (self._lease.session, self._promoter.overdue, self._promoter.until)
            )
            paused = trip.execute(PAUSES)
            if previous:
                arrived = trip.execute(poll.ARRIVED, (max_arrivals, previous))
            if new:
                keyed = trip.execute(poll.KEYED, (new,))
            if with_lines:
                changes = trip.execute(line_statements.CHANGES, self._seen(with_lines))
            questions = trip.execute(poll.QUESTIONS, (self._lease.session,))
            trip.commit()
        ((registered, self._snapshot, next_due, leader, fleet),) = standing.fetchall()
        if not registered:
            raise SessionLost
        self._lease.confirmed_at = now
        self._promoter.after_poll(now, next_due, is_leader=leader == self._lease.session)
        for subscription in subscribed:
            subscription.is_new = False
            for lane in subscription.lanes.values():
                lane.empty = lane.empty and previous is not None and not lane.blocked
        for queue in _column(keyed):
            self._subscriptions[queue].add_shards()
        ready = _column(arrived)
        if None in ready:
            ready += self._look_at_every_lane(connection, previous)
        for name in filter(None, ready):
            self._found_events(name)
        self._ranks.update(connection, self._lease.session, fleet)
        self._follow_pauses(paused.fetchall(), now)
        self._look_at_changed_lines(set(_column(changes)))
        for question in questions.fetchall():
            self._ask(question)

    def _look_at_every_lane(self, connection: PostgreSQLConnection, previous: str | None) -> list[str]:
        """Returns the lanes that were thought to be empty and have got events since the snapshot ``previous``. Adds
        the shards of the queues that have events with keys."""
        known = self._subscriptions.read_only.values()
        subscribed = [subscription for subscription in known if subscription.prefetch]
        empty = [lane.name for subscription in subscribed for lane in subscription.lanes.values() if lane.empty]
        plain = [subscription.queue for subscription in subscribed if not subscription.has_shards]
        with connection.round_trip() as trip:
            ready = trip.execute(poll.READY, (empty, previous))
            keyed = trip.execute(poll.KEYED, (plain,))
        for queue in _column(keyed):
            self._subscriptions[queue].add_shards()
        return _column(ready)

    def _found_events(self, name: str) -> None:
        """Notes that a poll has found events in this lane, which may belong to any queue."""
        subscription = self._subscriptions.get(queue_of(name))
        if subscription is None or not subscription.prefetch or name.endswith(LINES):
            return
        if name not in subscription.lanes:
            subscription.add_shards()
        lane = subscription.lanes.get(name)
        if lane is not None and lane.empty:
            lane.empty = False
            if self._link.listening:  # A wrong rank may be why no notification has called this session.
                self._ranks.stale.add(subscription.queue)

    def _follow_pauses(self, rows: list[Any], now: float) -> None:
        """Tells the loop which queues have been paused, held or resumed, given the rows of ``PAUSES``. Asks for a
        round in the queues with lines that may deliver again, and for a poll when a hold ends."""
        paused = {queue: Pause() if until is None else Pause(until, seconds) for queue, until, seconds in rows}
        if paused.pop(ALL_QUEUES, None) is not None:
            paused = dict.fromkeys(self._subscriptions.read_only, Pause())
        for queue in paused.keys() | self._paused:
            self._subscriptions.activate(queue)
        self._paused = set(paused)
        for queue in paused.keys() & self._subscriptions.read_only.keys():
            self._poll_timer.bring_forward(time.monotonic() + paused[queue].seconds)
        for subscription in self._subscriptions.active():
            if not subscription.prefetch:
                continue
            was_open = not (subscription.paused or subscription.keys_held_back)
            subscription.keys_held_back = now < self._lease.keys_from
            self._report_pause(subscription, paused.get(subscription.queue))
            if not was_open and subscription.queue in self.keyed:
                self.keyed[subscription.queue].request_round()

    def _seen(self, queues: list[str]) -> tuple[list[str], list[int], list[str], list[int]]:
        """Returns the parameters of ``CHANGES`` for these queues."""
        outcomes = [self.keyed[queue].last_round for queue in queues]
        states = [outcome.state or LinesState(None, frozenset()) for outcome in outcomes]
        versions = [state.version or 0 for state in states]
        subscribers = [",".join(map(str, sorted(state.subscribers))) for state in states]
        return queues, versions, subscribers, [outcome.controls_version for outcome in outcomes]

    def _look_at_changed_lines(self, changed: set[str]) -> None:
        """Asks for a round in each queue with lines that has new events, or whose lines have ``changed``."""
        for queue, keyed in self.active_lines().items():
            subscription = self._subscriptions[queue]
            if not subscription.prefetch:
                continue
            if not all(lane.empty for lane in subscription.lanes.values()):
                keyed.on_arrived()
            if queue in changed or keyed.last_round.state is None:
                keyed.request_round()

    def _ask(self, row: tuple[Any, ...]) -> None:
        """Passes a row of the table ``questions`` to the listener on the loop, which then queues a command that
        stores the answer for the asker."""
        seq, asker, expires, queue, event, how = row
        question = answers.question_of(queue or "", event or "", how or "")

        def answer(listener: Listener) -> None:
            body = b"\n".join(answers.lines(listener.on_question(question)))
            command = SessionCommand(lambda turn: cast("PostgreSQLTurn", turn).answer(asker, str(seq), expires, body))
            self.commands.put(command)

        self._post(self._session.tell, answer)


def _column(result: PendingResult | None) -> list[Any]:
    """Returns the values of a statement that has one column, or none if it was not sent."""
    if result is None:
        return []
    return [value for (value,) in result.fetchall()]


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:  # any client can send a NOTIFY
        return False
