"""The thread of a PostgreSQL session. It owns a connection and works in turns, one round trip each (``turn``).
Between turns it waits for a command from the loop, a notification, or the next due time. Every second it polls for
other processes' changes."""

import asyncio
import heapq
import logging
import math
import random
import time
from collections.abc import Iterable
from functools import partial
from operator import attrgetter
from typing import Any, Final, cast

import psycopg

from postroom.brokers.session import Listener
from postroom.brokers.tables import answers
from postroom.brokers.tables.claims import LEASE, Pause, SessionLost
from postroom.brokers.tables.commands import SessionCommand
from postroom.brokers.tables.session import TableSession
from postroom.brokers.tables.session_thread import SessionThread
from postroom.errors import BrokerError

from . import claims, indexes, line_statements, liveness, poll, turn
from .connection import PostgreSQLConnection, Server
from .epoch import RECONNECT_GRACE
from .expired import delete_expired
from .faults import explain, is_permanent
from .lanes import LINES, QUESTION, SUBSCRIBERS, is_called, lanes, notification, queue_of
from .lines import PostgreSQLLines
from .link import ListeningLink
from .namespace import lock_number
from .notification_rate import NotificationRate
from .pauses import PAUSES
from .round_trip import PendingResult
from .schema import ARRIVAL_INDEX, DECLARE
from .sweep import Sweep
from .turn import ClaimRow, PendingStatement, PostgreSQLSubscription, PostgreSQLTurn

log = logging.getLogger("postroom.postgresql")

POLL_INTERVAL: Final = 1.0
FAST_POLL_INTERVAL: Final = 0.1
"""The poll interval without notifications: during a flood (see ``notification_rate``), and while busy behind a
pooler."""
POLL_SHARE: Final = 0.1
"""Behind a pooler, the poll interval is this share of the time for which the session has held no event, within the
two limits above."""
PASS_ON_INTERVAL: Final = 0.05
"""The minimum seconds between two notifications that pass events on to other sessions."""
RESUME_INTERVAL: Final = 1.0
"""Seconds between two attempts to settle the events whose rows another transaction has locked."""
MAX_ROUNDS: Final = 8
"""The most rounds of queues with lines between two turns."""
PROMOTE_BATCH_SIZE: Final = 500
OVERDUE: Final = 10.0
"""Searches for due events normally go back only this many seconds. Once in this interval a search covers all events,
to find those that were committed long after they were due."""
LEADER_GRACE: Final = 0.25
"""Only the leader, which is the oldest session, wakes up when a delayed event is due. Another session makes the event
ready if its poll finds it overdue by so many seconds."""
RENEWAL_GRACE: Final = 5.0
"""Seconds that other sessions get to reconnect or renew their leases after the database was unavailable."""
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
        self._server = server
        self._name = name
        self._link = ListeningLink(server, f"postroom: {name}")
        self._connection: PostgreSQLConnection | None = None
        self._id = 0
        self._epoch = ""
        self._registration: liveness.PostgreSQLRegistration | None = None
        self._previous: set[int] = set()  # this consumer's earlier sessions, which may still hold claims
        self._confirmed = 0.0  # when the server last confirmed the session
        self._keys_from = 0.0
        self._snapshot: str | None = None  # of the last poll
        self._sweep = Sweep()
        self._incomplete: dict[str, object] = {}  # the states of the lines that the last sweep has doubted
        self._flood = NotificationRate()
        self._phase = random.uniform(0, FAST_POLL_INTERVAL)  # Sessions take turns instead of polling together.
        self._has_arrival_index = False
        self._is_leader = False
        self._fleet: int | None = None  # changes whenever a session comes or goes
        self._stale_ranks: set[str] = set()  # the queues whose subscribers the next poll counts again
        self._paused: set[str] = set()  # the paused and held queues at the last poll
        self._in_hand: dict[int, ClaimRow] = {}
        self._poll_at = self._polled = self._renewed = self._remove_at = 0.0
        self._busy_at = time.monotonic()  # when the session last held an event
        self._due_at = math.inf
        self._overdue = math.inf
        self._promoted_until = 0.0  # by the server's clock; for the poll that follows a promotion
        # The commands whose answers wait for a locked row.
        self._postponed: list[tuple[SessionCommand, PendingStatement]] = []
        self._resume_at = math.inf
        self._full_search_at = self._expire_at = self._pass_on_at = 0.0

    def takes(self, queue: str) -> list[str]:
        """Returns the queue's lanes that this session knows of, or all lanes if it has not subscribed yet."""
        subscription = self._subscriptions.read_only.get(queue)
        return lanes(queue) if subscription is None else list(subscription.lanes)

    def _work(self) -> None:
        connection = self._connection or self._register()
        now = time.monotonic()
        if now >= self._poll_at:
            self._set_deadline(connection)
            self._poll(connection)
        if now >= self._due_at:
            self._set_deadline(connection)
            self._promote(connection)
        if self._taken or self.commands or self._wants_events() or now >= self._resume_at:
            self._turn(connection)
        if self._poll_at:  # a new subscription learns first whether its keys are held back
            self._run_rounds(connection, time.monotonic())
        if self._link.can_listen:
            self._listen_or_poll(connection, time.monotonic())
        elif self._in_hand:
            self._busy_at = time.monotonic()
            self._poll_at = min(self._poll_at, self._next_poll(self._busy_at))

    def _run_rounds(self, connection: PostgreSQLConnection, until: float) -> None:
        """Runs a round for the queues with lines whose round is due by the monotonic time ``until``. Of many, only
        those that have waited longest get one, so that the plain queues have their turn in between."""
        due = [keyed for keyed in self.active_lines().values() if keyed.due <= until]
        for keyed in heapq.nsmallest(MAX_ROUNDS, due, key=attrgetter("due")):
            self._set_deadline(connection)
            if deliveries := keyed.run():
                self._post(self._session.arrived, deliveries)

    def _new_turn(self, connection: PostgreSQLConnection) -> PostgreSQLTurn:
        return PostgreSQLTurn(connection, self._id, self._epoch, self._subscriptions, self._in_hand, self.keyed)

    def _update_lines(self, connection: PostgreSQLConnection, queues: Iterable[str]) -> None:
        for subscription in filter(None, map(self._subscriptions.get, queues)):
            self._update_keyed(subscription, partial(self._new_lines, connection, subscription))

    def _new_lines(self, connection: PostgreSQLConnection, subscription: PostgreSQLSubscription) -> PostgreSQLLines:
        return PostgreSQLLines(connection, self._id, subscription, self._new_turn(connection).receive)

    def _listen_or_poll(self, connection: PostgreSQLConnection, now: float) -> None:
        """Stops listening during a flood of notifications, and starts again afterwards."""
        listening = not self._flood.prefers_polling(now)
        if listening != self._link.listening:
            self._set_deadline(connection)
            self._link.set_listening(connection, listening=listening)
            self._poll_at = 0.0  # The poll finds what was not announced.
            self._fleet = None

    def _set_deadline(self, connection: PostgreSQLConnection) -> None:
        """Limits how long the next statements wait for the server: a whole lease, or less than ``RECONNECT_GRACE``
        while the session holds ordered or limited events."""
        now = time.monotonic()
        if any(subscription.is_exclusive and subscription.held for subscription in self._subscriptions.active()):
            connection.give_up_at(max(self._confirmed + SILENCE_WITH_KEYS * RECONNECT_GRACE, now + MIN_TIMEOUT))
        else:
            connection.give_up_at(now + LEASE)

    def _next_work(self) -> float:
        if self._connection is None or self._wants_events():
            return 0.0
        return min(self._poll_at, self._due_at, self._resume_at, self._next_round())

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
        if not payload or payload == f"{QUESTION} {self._id}":
            self._poll_at = 0.0
        elif name == SUBSCRIBERS:
            self._stale_ranks.update([called] if called else self._subscriptions.read_only)
            self._poll_at = 0.0
        elif name == "due" and _is_number(called):
            if self._is_leader:
                self._due_at = min(self._due_at, time.monotonic() + float(called))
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
            self._poll_at = 0.0  # the first events with keys
        elif keyed is not None:
            if not called or is_called(called, subscription.rank, subscription.sessions):
                for notified in subscription.lanes.values() if name == subscription.queue and not called else [lane]:
                    notified.empty = False
                keyed.on_arrived()
        elif not called:
            for queue_lane in subscription.lanes.values():
                queue_lane.empty = False
        elif is_called(called, subscription.rank, subscription.sessions):
            lane.empty = False
            if subscription.room(lane) <= 0:
                self._pass_on({name})

    def _pass_on(self, lanes: set[str]) -> None:
        """Notifies all subscribers of these lanes, whose events this session has no room for. Does nothing within
        ``PASS_ON_INTERVAL`` of the last time."""
        now = time.monotonic()
        if self._connection is not None and now >= self._pass_on_at:
            self._pass_on_at = now + PASS_ON_INTERVAL
            self._set_deadline(self._connection)
            self._connection.notify(*lanes)

    def _failed(self, error: Exception) -> tuple[str, bool]:
        why = explain(error, self._server)
        if not self._id and is_permanent(error) and not isinstance(error, liveness.EpochEnded):
            raise BrokerError(why) from error
        registered = self._connection is not None
        self._close()
        if registered:
            self._in_hand.clear()
            for subscription in self._subscriptions.activate_all():
                subscription.is_new = True
                subscription.held = subscription.held_urgent = 0
                subscription.postponed.clear()
                for lane in subscription.lanes.values():
                    lane.empty = False
            self._previous.add(self._id)
            self._lose(why, self._confirmed + RECONNECT_GRACE)
        return why, False

    def _leave(self) -> None:
        if self._connection is not None:
            for subscription in self._subscriptions.activate_all():
                subscription.prefetch = 0
            self._resume_at = 0.0
            self._turn(self._connection)
            for keyed in self.keyed.values():
                keyed.finish()
            liveness.leave(self._connection, self._id)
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
        indexes.build_in_background(connection)
        began = time.monotonic()
        registration = liveness.register(connection, self._name, self._id)
        connection.execute(turn.SUBSCRIBE, (registration.session, [subscription.name for subscription in active]))
        now = time.monotonic()
        if self._registration is not None:
            self._remove_at = now + RENEWAL_GRACE  # the other consumers have probably lost their connections too
            if not registration.continues(self._registration):
                self._previous.clear()  # other consumers may have these ids now
                self._post(self._session.tell, lambda listener: listener.on_database_reset())
        self._connection = connection
        self._id = registration.session
        self._registration = registration
        self._epoch = str(registration.history[0])
        self._keys_from = now + registration.keys_in
        self._confirmed = self._renewed = self._polled = began
        self._poll_at = self._sweep.due = 0.0
        self._snapshot = self._fleet = None
        self._has_arrival_index = False
        self._update_lines(connection, self._subscriptions.read_only)
        if queues:
            connection.notify(SUBSCRIBERS)
        self._entered()
        return connection

    def _turn(self, connection: PostgreSQLConnection) -> None:
        self._set_deadline(connection)
        current = self._new_turn(connection)
        if time.monotonic() >= self._resume_at:
            self._resume_at = math.inf
            current.resume()
        results = [command.act(current) for command in self._take_commands()]
        current.run()
        self._update_lines(connection, current.changed)
        self._stale_ranks |= current.joined_or_left
        if any(subscription.postponed for subscription in self._subscriptions.active()):
            self._resume_at = min(self._resume_at, time.monotonic() + RESUME_INTERVAL)
        if current.subscribed or current.has_held_queue:
            self._poll_at = 0.0  # a new queue may be paused, or have lanes for keys
        if current.deliveries:
            self._post(self._session.arrived, current.deliveries)
        if current.more:
            self._pass_on(current.more)
        commands = [*self._postponed, *zip(self._taken, results, strict=True)]
        self._postponed = []
        self._taken = []
        for command, result in commands:
            if isinstance(result, PendingStatement) and result.postponed:
                self._postponed.append((command, result))
            else:
                self._answer(command, result.outcome() if isinstance(result, PendingStatement) else result)

    def _promote(self, connection: PostgreSQLConnection) -> None:
        """Makes the delayed events that are due ready, and notifies their lanes."""
        rows = connection.execute(
            claims.PROMOTE, (lock_number(self._server.schema, "promote"), PROMOTE_BATCH_SIZE, self._overdue)
        )
        for lane, count, _ in rows:
            if lane is not None:
                connection.notify(notification(lane, count))
        if sum(count for _, count, _ in rows) == PROMOTE_BATCH_SIZE:
            self._full_search_at = 0.0  # there may be more, which are as old
        else:
            # Any event that is left is locked. If the next poll saw it, the two would alternate without a pause.
            self._promoted_until = next(until for lane, _, until in rows if lane is None)
        self._poll_at = 0.0

    def _poll(self, connection: PostgreSQLConnection) -> None:
        now = time.monotonic()
        self._poll_at = self._next_poll(now)
        self._overdue = OVERDUE
        if now >= self._full_search_at:
            self._overdue = math.inf
            self._promoted_until = 0.0  # Under steady traffic, every poll follows a promotion.
            self._full_search_at = now + OVERDUE
        if self._previous:
            self._adopt(connection)
        self._read_changes(connection, now)
        now = time.monotonic()
        if now >= self._renewed + liveness.RENEW_INTERVAL:
            connection.execute(liveness.RENEW_LEASE, (self._id, LEASE))
            self._renewed = now
        if now >= self._polled + LEASE - liveness.RENEW_INTERVAL:
            # A table may have been locked. Then the other sessions could not renew their leases either.
            self._remove_at = now + RENEWAL_GRACE
        self._polled = now
        if now >= self._remove_at:
            for lane in liveness.remove_dead(connection, self._id):
                self._notified(lane)
        if now >= self._expire_at:
            self._expire_at = now + delete_expired(connection)
        if now >= self._sweep.due:
            self._sweep_lanes(connection)
            self._look_for_index(connection)
        self._subscriptions.rest(self._is_idle)

    def _look_for_index(self, connection: PostgreSQLConnection) -> None:
        if not self._has_arrival_index:
            self._has_arrival_index = all(index.name != ARRIVAL_INDEX for index in indexes.missing(connection))

    def _next_poll(self, now: float) -> float:
        """Returns when the first poll after ``now`` is due."""
        if self._link.listening:
            return now + POLL_INTERVAL
        idle = 0.0 if self._link.can_listen else now - self._busy_at
        interval = max(FAST_POLL_INTERVAL, min(idle * POLL_SHARE, POLL_INTERVAL))
        return now + interval - (now + self._phase) % FAST_POLL_INTERVAL

    def _adopt(self, connection: PostgreSQLConnection) -> None:
        """Takes over the claims of this consumer's previous sessions, and redelivers their events."""
        began = time.monotonic()
        adopted, self._previous = liveness.adopt(connection, self._id, self._previous)
        adopted = [(claim, lane) for claim, lane in adopted if not lane.endswith(LINES)]
        if adopted and not self._previous:
            # Fetching the events may wait for a locked table. Their handlers go on as long as this is repeated in
            # time.
            self._post(self._session.tell, lambda listener: listener.on_lease_extended(began + RECONNECT_GRACE))
            connection.give_up_at(began + SILENCE_WITH_KEYS * RECONNECT_GRACE)
        current = self._new_turn(connection)
        current.adopt([ClaimRow(claim, lane, 0) for claim, lane in adopted])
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
        self._rebuild_incomplete_lines({queue_of(lane) for lane in ready} & self.keyed.keys())

    def _should_sweep(self, lane: str) -> bool:
        queue = queue_of(lane)
        subscription = self._subscriptions.read_only.get(queue)
        if subscription is None or not subscription.prefetch or subscription.rank > 0:
            return False
        # The position of a queue with lines stays before all its events, so the sweep finds any that is there.
        return queue not in self.keyed or self.keyed[queue].is_drained

    def _rebuild_incomplete_lines(self, queues: set[str]) -> None:
        """Takes the queues that have events although their lines are empty. If nothing has changed since the previous
        sweep found that too, the lines have missed these events."""
        previous = self._incomplete
        self._incomplete = {queue: self.keyed[queue].last_state for queue in queues}
        for queue, seen in self._incomplete.items():
            if previous.get(queue) == seen:
                log.warning(
                    "jobs of %s were hidden from the workers, for example after a partial restore of the database. "
                    "Postroom has repaired the queue, and they are ready again",
                    queue,
                )
                self.keyed[queue].store.discard()
            self.keyed[queue].on_arrived()

    def _read_changes(self, connection: PostgreSQLConnection, now: float) -> None:
        """Updates the subscriptions with what other processes have changed: new events, pauses, ranks and the next
        due time. Passes pauses and questions on to the loop. Raises SessionLost if the session was removed."""
        subscribed = [subscription for subscription in self._subscriptions.active() if subscription.prefetch]
        new = [subscription.queue for subscription in subscribed if subscription.is_new]
        with_lines = [subscription.queue for subscription in subscribed if subscription.queue in self.keyed]
        max_arrivals = poll.ARRIVALS_PER_QUEUE * len(self._subscriptions) if self._has_arrival_index else 0
        previous = self._snapshot
        with connection.round_trip() as trip:
            standing = trip.execute(poll.STANDING, (self._id, self._overdue, self._promoted_until))
            paused = trip.execute(PAUSES)
            arrived = trip.execute(poll.ARRIVED, (max_arrivals, previous)) if previous else None
            keyed = trip.execute(poll.KEYED, (new,)) if new else None
            changes = trip.execute(line_statements.CHANGES, self._seen(with_lines)) if with_lines else None
            questions = trip.execute(poll.QUESTIONS, (self._id,))
            trip.commit()
        ((registered, self._snapshot, next_due, leader, fleet),) = standing.fetchall()
        if not registered:
            raise SessionLost
        self._confirmed = now
        self._promoted_until = 0.0
        self._is_leader = leader == self._id
        self._due_at = now + self._seconds_until_promotion(next_due)
        if fleet != self._fleet:
            self._fleet = fleet
            self._stale_ranks.update(self._subscriptions.read_only)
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
        self._count_subscribers(connection)
        self._follow_pauses(paused.fetchall(), now)
        self._look_at_changed_lines(set(_column(changes)))
        for question in questions.fetchall():
            self._ask(*question)

    def _seconds_until_promotion(self, next_due: float | None) -> float:
        """Returns when this session must make delayed events ready, given the seconds until the next one is due."""
        if next_due is not None and (self._is_leader or next_due < -LEADER_GRACE):
            return next_due
        return math.inf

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
                self._stale_ranks.add(subscription.queue)

    def _count_subscribers(self, connection: PostgreSQLConnection) -> None:
        """Updates the session's rank in the queues whose subscribers may have changed."""
        known = self._subscriptions.read_only
        stale = {known[queue].name: known[queue] for queue in self._stale_ranks if queue in known}
        for name, rank, sessions in connection.execute(poll.RANKS, (self._id, list(stale))) if stale else ():
            stale[name].rank = rank
            stale[name].sessions = sessions
        for subscription in stale.values():
            subscribers = subscription.sessions if subscription.prefetch else None
            self._flood.count_subscribers(subscription.queue, subscribers)
        self._stale_ranks.clear()

    def _follow_pauses(self, rows: list[Any], now: float) -> None:
        """Tells the loop which queues have been paused, held or resumed, given the rows of ``PAUSES``. Asks for a
        round in the queues with lines that may deliver again, and for a poll when a hold ends."""
        paused = {queue: Pause() if until is None else Pause(until, seconds) for queue, until, seconds in rows}
        for queue in paused.keys() | self._paused:
            self._subscriptions.activate(queue)
        self._paused = set(paused)
        for queue in paused.keys() & self._subscriptions.read_only.keys():
            self._poll_at = min(self._poll_at, time.monotonic() + paused[queue].seconds)
        for subscription in self._subscriptions.active():
            if not subscription.prefetch:
                continue
            was_open = not (subscription.paused or subscription.keys_held_back)
            subscription.keys_held_back = now < self._keys_from
            self._report_pause(subscription, paused.get(subscription.queue))
            if not was_open and subscription.queue in self.keyed:
                self.keyed[subscription.queue].request_round()

    def _seen(self, queues: list[str]) -> tuple[list[str], list[int], list[str], list[int]]:
        """Returns the parameters of ``CHANGES`` for these queues."""
        seen = [self.keyed[queue].last_state or (None, frozenset()) for queue in queues]
        versions = [version or 0 for version, _ in seen]
        subscribers = [",".join(map(str, sorted(sessions))) for _, sessions in seen]
        return queues, versions, subscribers, [self.keyed[queue].controls_version for queue in queues]

    def _look_at_changed_lines(self, changed: set[str]) -> None:
        """Asks for a round in each queue with lines that has new events, or whose lines have ``changed``."""
        for queue, keyed in self.active_lines().items():
            subscription = self._subscriptions[queue]
            if not subscription.prefetch:
                continue
            if not all(lane.empty for lane in subscription.lanes.values()):
                keyed.on_arrived()
            if queue in changed or keyed.last_state is None:
                keyed.request_round()

    def _ask(
        self, seq: int, asker: str, expires: float, queue: str | None, event: str | None, how: str | None
    ) -> None:
        """Passes a row of the table ``questions`` to the listener on the loop, which then queues a command that
        stores the answer for ``asker``."""

        question = answers.question_of(queue or "", event or "", how or "")

        def answer(listener: Listener) -> None:
            body = b"\n".join(answers.lines(listener.on_question(question)))
            command = SessionCommand(lambda turn: cast("PostgreSQLTurn", turn).answer(asker, str(seq), expires, body))
            self.commands.put(command, urgent=True)

        self._post(self._session.tell, answer)


def _column(result: PendingResult | None) -> list[Any]:
    """Returns the values of a statement that has one column, or none if it was not sent."""
    return [] if result is None else [value for (value,) in result.fetchall()]


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:  # any client can send a NOTIFY
        return False
