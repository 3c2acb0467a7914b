"""A turn of a session: one transaction, in which it settles events and claims the next ones (``claims``).

Each statement, and each row that it returns, releases the GIL, and beside a busy thread it takes up to 5 ms to get it
back. So nothing is done row by row: lists are passed as JSON in both directions."""

import copy
import sqlite3
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from operator import methodcaller

from postroom.base.policy.urgent import urgent_quota
from postroom.base.wire.headers import KEY
from postroom.base.wire.message import Headers
from postroom.base.wire.reply import Reply
from postroom.brokers.lines.subscription import KeyedSubscription
from postroom.brokers.session import Delivery, KeyDemand
from postroom.brokers.tables.claims import LEASE, SessionLost, TableSubscription
from postroom.brokers.tables.columns import encoded
from postroom.brokers.tables.commands import SessionCommand
from postroom.brokers.tables.subscriptions import TableSubscriptions

from . import pauses, replies, wake
from .claims import OTHERS, URGENT, Places, claim, decode_rows, promote
from .liveness import SQLiteRegistration
from .schema import BLOCKED, DELAYED, IN_HAND, NEXT_URGENT, READY, RETURNED_STATE, declare

_IS_HELD = f"state = {IN_HAND} AND holder = ?"


class SQLiteSubscription(TableSubscription, kw_only=True):
    """The state of a subscription on SQLite. ``id`` is the queue's id."""

    id: int
    empty: bool = False
    """Whether the last claim found no more ordinary events. A publisher wakes the session when that changes."""
    urgent: bool = True
    """Whether urgent events may be ready."""
    waiting: bool = False
    """Whether the table ``subscriptions`` tells publishers to wake this session."""
    ordered: bool = False
    """Whether events with keys have been seen. Settling one of them may unblock another."""

    def free(self) -> int:
        """Returns how many more events fit into the prefetch."""
        return max(0, self.prefetch - self.held)

    def wants(self) -> bool:
        """Returns whether to claim from this queue now: it is not paused, and may have events that there is room
        for. The events of a queue with lines are never claimed in a turn."""
        if self.paused or self.demand is not None:
            return False
        if self.held < self.prefetch:
            return self.urgent or not self.empty
        return self.urgent and self.held_urgent < self.beyond

    def should_wait(self) -> bool:
        """Returns whether publishers should wake this session. Only a round can tell whether a queue with lines has
        room."""
        if self.demand is not None:
            return self.prefetch > 0
        return self.empty and self.free() > 0

    @property
    def is_idle(self) -> bool:
        if not super().is_idle or self.wants() or self.waiting != self.should_wait():
            return False
        return self.demand is None or self.empty

    def let_go(self, seqs: list[int]) -> None:
        """Subtracts these events from the counts of held events."""
        self.held -= len(seqs)
        if self.held_urgent:
            self.held_urgent -= sum(seq < 0 for seq in seqs)


class SQLiteTurn:
    """Implements ``tables.commands.Turn`` as one transaction. It works on copies of the subscriptions that it needs,
    so that a failed transaction changes nothing. ``names`` has their queues by id. Read ``deliveries``, ``to_wake``
    and ``reports`` after the commit."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        registration: SQLiteRegistration,
        subscriptions: TableSubscriptions[SQLiteSubscription],
        names: Mapping[int, str],
    ) -> None:
        self._known = subscriptions.read_only
        self._names = names
        self._connection = connection
        self._registration = registration
        self._session = registration.id
        self._done: list[int] = []
        self._back: list[int] = []
        self._deleted: dict[str, list[int]] = {}  # the events that have left queues with lines
        self._replies: list[tuple[str, str, float, Reply]] = []
        self._returned: set[int] = set()  # queues that may have ready events again
        self.subscribed = False
        self.has_held_queue = False
        self.subscriptions = {
            subscription.queue: copy.copy(subscription)
            for subscription in subscriptions.active()
            if subscription.wants() or subscription.waiting != subscription.should_wait()
        }
        self.deliveries: list[Delivery] = []
        self.to_wake: list[tuple[list[str], int]] = []
        self.reports: list[tuple[str, Callable[[KeyedSubscription], None]]] = []
        """What to tell the subscriptions to queues with lines, by queue."""
        self.next_due: float | None = None

    def settle(self, commands: Sequence[SessionCommand]) -> list[object]:
        """Runs the loop's commands and returns their results. Raises SessionLost if the session was removed."""
        registered, self.next_due = standing(self._connection, self._session)
        if not registered:
            raise SessionLost
        results = [command.act(self) for command in commands]
        self.reports += [(queue, methodcaller("on_deleted", seqs)) for queue, seqs in self._deleted.items()]
        if self._replies:
            replies.insert(self._connection, self._replies)
            self.to_wake += [([caller], wake.ANYTHING) for caller in {caller for caller, *_ in self._replies}]
        if self._done:
            self._connection.execute(
                f"DELETE FROM events WHERE seq IN (SELECT value FROM json_each(?)) AND {_IS_HELD}",  # noqa: S608
                (str(self._done), self._session),
            )
        if self._back:
            self._connection.execute(
                f"UPDATE events SET state = {RETURNED_STATE}, holder = NULL"  # noqa: S608
                f" WHERE seq IN (SELECT value FROM json_each(?)) AND {_IS_HELD}",
                (str(self._back), self._session),
            )
        return results

    # The methods for commands. Each returns whether the event was this session's.

    def acknowledge(self, seqs: dict[str, list[int]]) -> bool:
        for queue, numbers in seqs.items():
            self._done += numbers
            self._left(queue, numbers)
        return True

    def give_back(self, seqs: dict[str, list[int]]) -> bool:
        for queue, numbers in seqs.items():
            self._back += numbers
            self._copy(queue).let_go(numbers)
            self.reports.append((queue, methodcaller("on_returned", numbers)))
            self.came_back([self._copy(queue).id], urgent=min(numbers) < 0)
        return True

    def replace(self, queue: str, seq: int, headers: Headers, delay: float) -> bool:
        self._left(queue, [seq])
        now = time.time()
        due = now + delay if delay > 0 else None
        if due is None:
            self.came_back([self._copy(queue).id], urgent=seq < 0)
        elif self.next_due is None or due < self.next_due:
            self.next_due = due
        return self._move_event(
            "INSERT INTO events (seq, queue, state, due, since, published, id, headers, body, key)"  # noqa: S608
            f" SELECT CASE WHEN seq < 0 THEN {NEXT_URGENT} END, queue, ?, ?, ?, published, id, ?, body, key"
            f" FROM events WHERE seq = ? AND {_IS_HELD}",
            (READY if due is None else DELAYED, due, now, encoded(headers)),
            seq,
        )

    def retry_in_place(self, queue: str, seq: int, headers: Headers, delay: float) -> bool:
        update = f"UPDATE events SET headers = ?, returns = 0 WHERE seq = ? AND {_IS_HELD}"  # noqa: S608
        was_held = self._connection.execute(update, (encoded(headers), seq, self._session)).rowcount > 0
        self.give_back({queue: [seq]})
        self.reports.append((queue, methodcaller("on_retried", seq, delay)))
        return was_held

    def bury(self, queue: str, seq: int, headers: Headers) -> bool:
        self._left(queue, [seq])
        return self._move_event(
            "INSERT INTO dead (queue, published, id, headers, body)"  # noqa: S608
            f" SELECT queue, published, id, ?, body FROM events WHERE seq = ? AND {_IS_HELD}",
            (encoded(headers),),
            seq,
        )

    def note(self, seqs: list[int], headers: Headers) -> bool:
        statement = f"UPDATE events SET headers = ? WHERE seq IN (SELECT value FROM json_each(?)) AND {_IS_HELD}"  # noqa: S608
        return self._connection.execute(statement, (encoded(headers), str(seqs), self._session)).rowcount > 0

    def hold(self, queue: str, line: str, seconds: float) -> bool:
        number = self._copy(queue).id
        if line:
            self.reports.append((queue, methodcaller("hold", line, seconds)))
        else:
            pauses.hold(self._connection, number, seconds)
            self.has_held_queue = True
            self.to_wake.append((wake.subscribed(self._connection, number), wake.ANYTHING))
        return True

    def reply(self, caller: str, identity: str, expires: float, reply: Reply) -> bool:
        self._replies.append((caller, identity, expires, reply))
        return True

    def subscribe(self, queue: str, prefetch: int, keys: KeyDemand | None, beyond: int) -> bool:
        subscription = self._copy(queue) if queue in self._known else self.subscriptions.get(queue)
        self.subscribed |= keys is None or subscription is None or not subscription.prefetch
        if prefetch == 0:
            if subscription is not None:
                subscription.prefetch = subscription.beyond = 0
                subscription.waiting = False
                self._connection.execute(
                    "DELETE FROM subscriptions WHERE queue IN (?1, -?1) AND hold = ?2",
                    (subscription.id, self._session),
                )
            return True
        if subscription is None:
            subscription = SQLiteSubscription(queue, id=declare(self._connection, queue))
            self.subscriptions[queue] = subscription
        subscription.demand = keys
        if subscription.prefetch == 0:
            subscription.paused = False  # if it is paused, the session's thread will find that and report it
            enter(self._connection, subscription, self._session)
        subscription.prefetch = prefetch
        subscription.beyond = beyond
        return True

    # The steps after the commands, in the same transaction.

    def claim(self) -> None:
        """Claims as many events as there is room for. Delayed events that are due become ready first."""
        now = time.time()
        if self.next_due is not None and self.next_due <= now:
            self.came_back(promote(self._connection, now))
            self.next_due = standing(self._connection, self._session)[1]
        for subscription in self.subscriptions.values():
            if subscription.wants():
                self._claim(subscription)

    def write_state(self, renew: bool) -> None:
        """Stores whether publishers should wake this session, and calls ``find_waiting``. With ``renew``, also renews
        the session's lease."""
        for subscription in self.subscriptions.values():
            waiting = subscription.should_wait()
            if waiting != subscription.waiting:
                subscription.waiting = waiting
                self._connection.execute(
                    "UPDATE subscriptions SET waiting = ? WHERE queue = ? AND hold = ?",
                    (int(waiting), subscription.id, self._session),
                )
        if renew:
            self._connection.execute(
                "UPDATE holds SET lease = ? WHERE id = ?", (time.monotonic() + LEASE, self._session)
            )
        self.find_waiting()

    def find_waiting(self) -> None:
        """Adds to ``to_wake`` the sessions that wait for events which this turn has made ready and not claimed."""
        socket = self._registration.socket
        for queue in self._returned:
            others = [
                other for other in wake.waiting(self._connection, queue) if socket is None or other != socket.address
            ]
            if others and ready(self._connection, queue, URGENT):
                self.to_wake.append((others, wake.ANYTHING))
            elif others and ready(self._connection, queue, OTHERS):
                self.to_wake.append((others, queue))

    def _claim(self, subscription: SQLiteSubscription) -> None:
        """Claims urgent events first, and fills the remaining room with ordinary ones."""
        limit = min(subscription.free(), subscription.limit)
        if subscription.urgent:
            urgent_limit = limit or subscription.beyond - subscription.held_urgent
            if limit and not subscription.empty:
                urgent_limit = urgent_quota(subscription.taken, limit)
                subscription.taken += limit
            claimed = self._claim_from(subscription, URGENT, urgent_limit)
            subscription.urgent = claimed == urgent_limit
            limit -= min(limit, claimed)
        if limit and not subscription.empty:
            subscription.empty = self._claim_from(subscription, OTHERS, limit) < limit

    def _claim_from(self, subscription: SQLiteSubscription, places: Places, limit: int) -> int:
        """Claims up to ``limit`` events in this range of sequence numbers, adds them to ``deliveries``, and returns
        their number. If the result is too large, claims none, halves the next claim, and returns ``limit`` so that
        the queue does not count as empty."""
        try:
            deliveries, size = claim(
                self._connection, self._session, subscription.queue, subscription.id, places, limit
            )
        except sqlite3.DataError, MemoryError:  # too large for one result: claim fewer next time
            if limit == 1:
                raise
            subscription.limit = limit // 2
            return limit
        subscription.ordered = subscription.ordered or any(KEY in delivery.message.headers for delivery in deliveries)
        subscription.claimed(len(deliveries), size, urgent=places is URGENT)
        self.deliveries += deliveries
        return len(deliveries)

    def _move_event(self, insert: str, values: tuple[object, ...], seq: int) -> bool:
        """Copies the event ``seq`` with the INSERT statement ``insert``, and deletes the original. ``values`` are
        the statement's first parameters. Returns False if the event is no longer held."""
        if self._connection.execute(insert, (*values, seq, self._session)).rowcount != 1:
            return False
        self._connection.execute("DELETE FROM events WHERE seq = ?", (seq,))
        return True

    def _copy(self, queue: str) -> SQLiteSubscription:
        """Returns this turn's copy of a subscription."""
        if queue not in self.subscriptions:
            self.subscriptions[queue] = copy.copy(self._known[queue])
        return self.subscriptions[queue]

    def _left(self, queue: str, seqs: list[int]) -> None:
        """Records that these events have left the queue, which may unblock later events of their keys."""
        subscription = self._copy(queue)
        subscription.let_go(seqs)
        if subscription.demand is not None:
            self._deleted.setdefault(queue, []).extend(seqs)
        elif subscription.ordered:
            self.came_back([subscription.id], urgent=False)

    def came_back(self, queues: Collection[int], urgent: bool = True) -> None:
        """Records that these queues may have ready events again, with ``urgent`` also urgent ones."""
        self._returned.update(queues)
        for number in queues:
            if number in self._names:
                subscription = self._copy(self._names[number])
                subscription.empty = False
                subscription.urgent = subscription.urgent or urgent


def standing(connection: sqlite3.Connection, session: int) -> tuple[bool, float | None]:
    """Returns whether the session is still registered, and when the next delayed event of any queue is due."""
    ((registered, due),) = connection.execute(
        f"SELECT (SELECT 1 FROM holds WHERE id = ?), (SELECT min(due) FROM events WHERE state = {DELAYED})",  # noqa: S608
        (session,),
    ).fetchall()
    return registered is not None, due


def enter(connection: sqlite3.Connection, subscription: SQLiteSubscription, session: int) -> None:
    """Stores a session's subscription, and resets its flags ``empty`` and ``waiting``. Call it in a transaction."""
    insert = "INSERT OR REPLACE INTO subscriptions (queue, hold) VALUES (?, ?)"
    connection.execute(insert, (subscription.id, session))
    if subscription.demand is not None:
        connection.execute(insert, (-subscription.id, session))
    subscription.empty = subscription.waiting = False


def ready(connection: sqlite3.Connection, queue: int, places: Places) -> bool:
    """Returns whether the queue has a ready event in this range of sequence numbers."""
    select = f"SELECT EXISTS (SELECT 1 FROM events WHERE state = {READY} AND queue = ? AND seq BETWEEN ? AND ?)"  # noqa: S608
    return bool(connection.execute(select, (queue, *places)).fetchall()[0][0])


def _occupied(state: int, index: str) -> str:
    """Returns SQL that skips through an index, and finds each queue that has events in this state."""
    first = f"SELECT min(queue) FROM events INDEXED BY {index} WHERE state = {state}"  # noqa: S608
    return f"""
WITH RECURSIVE occupied (id) AS (
    SELECT ({first}) UNION ALL SELECT ({first} AND queue > occupied.id) FROM occupied WHERE occupied.id IS NOT NULL
)
SELECT json_group_array(json_array(occupied.id, ({_end("min", state)}) < 0, ({_end("max", state)}) > 0))
FROM occupied WHERE occupied.id IS NOT NULL
"""  # noqa: S608


def _end(function: str, state: int) -> str:
    return f"SELECT {function}(seq) FROM events WHERE state = {state} AND queue = occupied.id"  # noqa: S608


_OCCUPIED = {READY: _occupied(READY, "ready"), BLOCKED: _occupied(BLOCKED, "blocked")}


def queues_with(connection: sqlite3.Connection, state: int) -> list[tuple[int, int, int]]:
    """Returns the id of each queue with events in this state, whether some are urgent, and whether some are not."""
    ((rows,),) = connection.execute(_OCCUPIED[state]).fetchall()
    return decode_rows(rows)


def clock_was_set_back(connection: sqlite3.Connection) -> bool:
    """Returns whether an event was delayed at a time in the future, allowing a second for small corrections."""
    ((latest,),) = connection.execute(f"SELECT max(since) FROM events WHERE state = {DELAYED}").fetchall()  # noqa: S608
    return latest is not None and latest > time.time() + 1


def restart_delays(connection: sqlite3.Connection) -> None:
    """Restarts the delays that began in the future, after the clock was set back. Call it in a transaction."""
    connection.execute(
        f"UPDATE events SET due = ?1 + due - since, since = ?1 WHERE state = {DELAYED} AND since > ?1 + 1",  # noqa: S608
        (time.time(),),
    )
