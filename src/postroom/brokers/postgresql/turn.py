"""A turn of a session: one round trip, in which it claims new events and settles others.

The claims go first, so that their events arrive while the server flushes the settlements to disk.

Another transaction may have locked the row of an event that is to be settled. Then the settlements time out, and are
repeated without that event. That event stays claimed, and later turns try to settle it again.

Later events of its key wait too, and a consumer takes no more events of a queue while 1,000 wait like this.
"""

import itertools
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

import psycopg
from msgspec import Struct, field
from psycopg import errors

from postroom.base.policy.urgent import urgent_quota
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reply import Reply
from postroom.brokers.lines.subscription import KeyedSubscription
from postroom.brokers.session import Delivery, KeyDemand
from postroom.brokers.tables.claims import SessionLost, TableSubscription
from postroom.brokers.tables.columns import decoded, encoded
from postroom.brokers.tables.publish import NOTIFY_HORIZON
from postroom.brokers.tables.subscriptions import TableSubscriptions
from postroom.errors import BrokerError

from . import arrays, claims, faults, line_statements, pauses
from .connection import IMPATIENT, PostgreSQLConnection
from .lanes import LINES, SUBSCRIBERS, URGENT, beside, event_number, lanes, queue_of
from .round_trip import PendingResult, RoundTrip
from .schema import DECLARE

log = logging.getLogger("postroom.postgresql")

MAX_POSTPONED: Final = 1000
"""The number of postponed settlements at which a session stops claiming events of their queue. It limits how many
finished events run again if the consumer stops."""
MAX_QUEUES: Final = 16
"""The most queues from which one turn claims. A longer turn would delay the events that arrive meanwhile."""
MAX_ANNOUNCED_QUEUES: Final = 16
"""If a turn joins or leaves more queues than this, a single notification stands for all."""

_turn_numbers = itertools.count(1)
_claim_numbers = itertools.count(1)

REPLY: Final = """
INSERT INTO postroom.replies (caller, id, expires, headers, body) VALUES ($1, $2, $3, $4, $5)
"""
SUBSCRIBE: Final = """
INSERT INTO postroom.subscriptions (session, queue) SELECT $1, name FROM unnest($2::text[]) name
ON CONFLICT DO NOTHING
"""
UNSUBSCRIBE: Final = "DELETE FROM postroom.subscriptions WHERE session = $1 AND queue = $2"


class ClaimRow(Struct, eq=False):
    """A row of ``claims`` that this session holds. ``left`` counts its unsettled events, and ``keys`` has
    the ordering key of each event that has one."""

    id: int
    lane: str
    left: int
    keys: dict[int, str] = {}


class Lane(Struct, eq=False):
    """This session's view of a lane (see ``lanes.py``).

    - ``empty``: the last claim or poll found nothing more for this session.
    - ``blocked``: the lane was paused or fenced, so every poll tries again.
    - ``drained``: the last claim took all that there was, so the next one is probably small."""

    name: str
    empty: bool = False
    blocked: bool = False
    drained: bool = False

    @property
    def urgent(self) -> bool:
        return self.name.endswith(URGENT)


class PostgreSQLSubscription(TableSubscription, kw_only=True):
    """The state of a subscription on PostgreSQL, with its ``lanes`` by name."""

    lanes: dict[str, Lane]
    rank: int = 0
    """This session's index among the queue's subscribers, of which there are ``sessions``."""
    sessions: int = 1
    last_turn: int = 0
    """The number of the latest turn that has claimed from this queue."""
    keys_held_back: bool = False
    """Whether a new epoch has just begun, so that consumers of the previous one may still run events with keys."""
    is_new: bool = True
    """Whether the next poll has yet to find out if the queue has events with keys."""
    postponed: dict[int, PendingStatement | None] = field(default_factory=dict)
    """The settlements that wait for a locked row, in order, by the event's number. None is an acknowledgement. These
    events do not count as ``held``."""

    @property
    def name(self) -> str:
        """The name under which the session subscribes."""
        return self.queue if self.demand is None else self.queue + LINES

    @property
    def is_exclusive(self) -> bool:
        """Whether other sessions must not get an event, or others of its key, while it may still run here."""
        return self.demand is not None and self.demand.rules.is_exclusive

    @property
    def has_shards(self) -> bool:
        """Whether the session also consumes the lanes of events with keys."""
        return len(self.lanes) > 2  # Every queue has an ordinary lane and an urgent one.

    @property
    def is_idle(self) -> bool:
        if not super().is_idle or self.postponed:
            return False
        if not self.prefetch:
            return True
        if self.is_new or self.keys_held_back:
            return False
        return self.paused or all(lane.empty and not lane.blocked for lane in self.lanes.values())

    def add_shards(self) -> None:
        self.lanes |= {name: Lane(name) for name in lanes(self.queue) if name not in self.lanes}

    def expect_events(self) -> None:
        for lane in self.lanes.values():
            lane.empty = False

    def room(self, lane: Lane) -> int:
        """Returns how many events of this lane may be claimed."""
        free = self.prefetch - self.held
        return self.beyond - self.held_urgent if free <= 0 and lane.urgent else free

    def wanted(self) -> list[Lane]:
        """Returns the lanes that may have events and that this session has room for. Returns none while the queue is
        paused or too many settlements are postponed, and none for a queue with lines."""
        if self.paused or (self.held >= self.prefetch and self.held_urgent >= self.beyond):
            return []
        if len(self.postponed) >= MAX_POSTPONED or self.demand is not None:
            return []
        return [lane for lane in self.lanes.values() if not lane.empty and self.room(lane) > 0]


class PendingStatement(Struct, eq=False):
    """A statement that a command has asked for. ``queue`` is the notification to send after its commit. ``moves`` is
    the number of the event that it removes from its lane. ``error`` is set if the database refuses it. It has no
    outcome while it is ``postponed``."""

    statement: str
    values: Sequence[Any]
    queue: str | None = None
    moves: int | None = None
    postponed: bool = False
    result: PendingResult | None = None
    error: BrokerError | None = None

    def outcome(self) -> bool | BrokerError:
        """Returns the error, or else whether the statement has changed a row. Call it after the turn."""
        return self.error or (self.result is not None and self.result.rowcount > 0)


class PostgreSQLTurn:
    """Implements ``tables.commands.Turn``: collects the commands' statements, and sends them in ``run``. ``in_hand``
    maps the numbers of the held events to their claims. Read ``deliveries`` after ``run``, which also tells ``keyed``
    about the events that have left."""

    def __init__(
        self,
        connection: PostgreSQLConnection,
        session: int,
        epoch: str,
        subscriptions: TableSubscriptions[PostgreSQLSubscription],
        in_hand: dict[int, ClaimRow],
        keyed: Mapping[str, KeyedSubscription],
    ) -> None:
        self._keyed = keyed
        self._connection = connection
        self._server = connection.server
        self._session = session
        self._epoch = epoch
        self._subscriptions = subscriptions
        self._in_hand = in_hand
        self._done: dict[str, tuple[list[int], list[int]]] = {}  # the events and the claims to delete, by lane
        self._settled: dict[int, ClaimRow] = {}  # the events that this turn acknowledges or moves, in order
        self._locked: set[int] = set()  # the events whose rows are known to be locked
        self._give_backs: list[PendingStatement] = []
        self._changes: list[PendingStatement] = []
        self._notify: set[str] = set()
        self._empty_claims: list[ClaimRow] = []  # claims whose events were all cancelled
        self.changed: set[str] = set()
        """The queues whose subscriptions the commands have changed."""
        self.joined_or_left: set[str] = set()
        self.subscribed = False
        self.has_held_queue = False
        self.deliveries: list[Delivery] = []
        self.more: set[str] = set()
        """Lanes that may have more events than this session can take."""

    # The methods for commands.

    def acknowledge(self, seqs: dict[str, list[int]]) -> bool:
        for queue, numbers in seqs.items():
            for seq in numbers:
                self._settled[seq] = self._in_hand[seq]
                lane = self._let_go(queue, seq)
                self._done[lane][0].append(seq)
        return True

    def give_back(self, seqs: dict[str, list[int]]) -> bool:
        for queue, numbers in seqs.items():
            keyed = self._keyed.get(queue)
            if keyed is not None:
                keyed.on_returned([event_number(self._in_hand[seq].lane, seq) for seq in numbers])
            by_claim: dict[ClaimRow, list[int]] = {}
            for seq in numbers:
                by_claim.setdefault(self._in_hand[seq], []).append(seq)
                self._let_go(queue, seq)
            for claim, returned in by_claim.items():
                # The settled events stay too, because their settlement may be postponed.
                kept = sorted(seq for seq, owner in (self._in_hand | self._settled).items() if owner is claim)
                values = self._session, claim.id, sorted(returned), kept, new_claim_id(self._session)
                self._give_backs.append(PendingStatement(claims.GIVE_BACK, values, queue if keyed is None else None))
            if keyed is None:
                self._subscriptions[queue].expect_events()
        return True

    def replace(self, queue: str, seq: int, headers: Headers, delay: float) -> PendingStatement:
        if delay > 0:
            return self._move(
                claims.DELAY, seq, (encoded(headers), delay), f"due {delay}" if delay < NOTIFY_HORIZON else None
            )
        return self._move(claims.REQUEUE, seq, (encoded(headers),), queue)

    def retry_in_place(self, queue: str, seq: int, headers: Headers, delay: float) -> PendingStatement:
        number = event_number(self._in_hand[seq].lane, seq)
        self._keyed[queue].on_retried(number, delay)
        change = self.note([seq], headers)
        self.give_back({queue: [seq]})
        return change

    def bury(self, queue: str, seq: int, headers: Headers) -> PendingStatement:
        return self._move(claims.BURY, seq, (encoded(headers), queue))

    def note(self, seqs: list[int], headers: Headers) -> PendingStatement:
        lanes = list({self._in_hand[seq].lane for seq in seqs})
        return self._change(claims.NOTE, (self._session, lanes, arrays.numbers(seqs), encoded(headers)))

    def hold(self, queue: str, line: str, seconds: float) -> bool:
        if line:
            self._subscriptions.activate(queue)
            self._keyed[queue].hold(line, seconds)
        else:  # before anything is given back or claimed; the empty notification makes all sessions poll
            self._give_backs.insert(0, PendingStatement(pauses.HOLD, (queue, seconds), ""))
            self.has_held_queue = True
        return True

    def reply(self, caller: str, identity: str, expires: float, reply: Reply) -> bool:
        values = caller, identity, expires, encoded(reply.headers), reply.body
        self._change(REPLY, values, f"reply {caller}")
        return True

    def answer(self, asker: str, identity: str, expires: float, body: bytes) -> bool:
        """Stores the answer to a question. It needs no notification, because the asker polls."""
        self._change(REPLY, (asker, identity, expires, None, body))
        return True

    def subscribe(self, queue: str, prefetch: int, keys: KeyDemand | None, beyond: int) -> bool:
        subscription = self._subscriptions.get(queue)
        self.changed.add(queue)
        if prefetch == 0:
            self.subscribed = True
            if subscription is not None:
                subscription.prefetch = subscription.beyond = 0
                self._change(UNSUBSCRIBE, (self._session, subscription.name))
                self.joined_or_left.add(queue)
            return True
        if subscription is None:
            plain_lanes = {name: Lane(name) for name in (queue, beside(queue))}
            # The session's next poll, which follows at once, decides about keys.
            subscription = PostgreSQLSubscription(queue, lanes=plain_lanes, keys_held_back=True)
            self._subscriptions.put(subscription)
        subscription.demand = keys
        if keys is not None:
            subscription.add_shards()
        if subscription.prefetch == 0:
            subscription.paused = False  # if it is paused, the session's thread will find that and report it
            self._change(DECLARE, ([queue],))
            self._change(SUBSCRIBE, (self._session, [subscription.name]))
            self.joined_or_left.add(queue)
        is_repeated = (subscription.prefetch, subscription.beyond) == (prefetch, beyond)
        if subscription.prefetch == 0 or (keys is None and is_repeated):
            self.subscribed = subscription.is_new = True
            subscription.expect_events()
        elif keys is None:  # its events may have been announced to another session
            subscription.lanes[queue].empty = False
        subscription.prefetch = prefetch
        subscription.beyond = beyond
        return True

    # The round trip.

    def resume(self) -> None:
        """Adds the postponed settlements to this turn. Call it before the commands act. Raises psycopg.Error."""
        for subscription in self._subscriptions.active():
            postponed, subscription.postponed = subscription.postponed, {}
            for seq, change in postponed.items():
                subscription.claimed(1, 0, urgent=self._in_hand[seq].lane.endswith(URGENT))
                if change is None:
                    self.acknowledge({subscription.queue: [seq]})
                else:
                    self._add_move(seq, change)
        self._find_locked()

    def run(self) -> None:
        """Gives back, claims and settles events in one round trip, and adds the claimed ones to ``deliveries``.
        Postpones the settlements whose rows are locked. Raises SessionLost if the session was removed, and
        psycopg.Error."""
        claimed = False
        self._postpone()
        if len(self.joined_or_left) > MAX_ANNOUNCED_QUEUES:
            self._notify.add(SUBSCRIBERS)
        else:
            self._notify.update(f"{SUBSCRIBERS} {queue}" for queue in self.joined_or_left)
        if self._give_backs:  # another session may claim these events at once, and must see their attempts
            self._give_backs[:0] = [change for change in self._changes if change.statement is claims.NOTE]
            self._changes = [change for change in self._changes if change.statement is not claims.NOTE]
        try:
            with self._connection.round_trip() as trip:
                self._send(trip, self._give_backs)  # first, or the claims would pass them over
                trip.commit()
                receive = self._claim(trip)
                standing = self._settle(trip, self._changes, impatient=True)
                receive()
                claimed = True
        except psycopg.Error as error:
            if not claimed:
                raise
            standing = self._settle_again(error)
        if standing is not None and not standing.fetchall()[0][0]:
            raise SessionLost
        self._delete_empty()
        if self._keyed:
            self._report_deleted()

    def _report_deleted(self) -> None:
        deleted: dict[str, list[int]] = {}
        for seq, claim in self._settled.items():
            deleted.setdefault(queue_of(claim.lane), []).append(event_number(claim.lane, seq))
        for queue in deleted.keys() & self._keyed.keys():
            self._keyed[queue].on_deleted(deleted[queue])

    def receive(self, claim: ClaimRow, rows: list[tuple[Any, ...]]) -> list[Delivery]:
        """Counts the events of a claim from a queue's lines as held, and returns their deliveries. Deletes the claim
        if it has none."""
        self.deliveries = []
        self._empty_claims = []
        self._received(claim, rows)
        self._delete_empty()
        return self.deliveries

    def adopt(self, adopted: Sequence[ClaimRow]) -> None:
        """Fetches the events of claims that this session has taken over, counts them as held, and adds them to
        ``deliveries``. Deletes the claims that have no events left."""
        with self._connection.round_trip() as trip:
            fetched = [(claim, self._fetch(trip, claim)) for claim in adopted]
        for claim, events in fetched:
            self._received(claim, events.fetchall())
        self._delete_empty()
        for delivery in self.deliveries:
            if (keyed := self._keyed.get(delivery.queue)) is not None:
                keyed.on_adopted({event_number(self._in_hand[delivery.tag].lane, delivery.tag): delivery})
        # The events of a key may be in several claims.
        self.deliveries.sort(key=lambda delivery: delivery.tag if delivery.queue in self._keyed else 0)

    def _claim(self, trip: RoundTrip) -> Callable[[], None]:
        """Claims from each lane in a transaction of its own, and fetches all events in one more. Returns the function
        that reads the results."""
        requests = []
        for subscription in _next_in_turn(self._subscriptions.active()):
            for lane, limit in _shares(subscription):
                claim = ClaimRow(new_claim_id(self._session), lane.name, 0)
                if lane.blocked:
                    trip.execute(claims.LOCK, (claims.lock_of_lines(self._server.schema, subscription.queue),))
                trip.execute(claims.LOCK, (claims.lock_of(self._server.schema, lane.name),))
                values = lane.name, limit, self._session, claim.id
                if lane.drained:
                    taken = trip.execute(claims.CLAIM_ALL, values)
                elif lane.blocked:
                    taken = trip.execute(line_statements.CLAIM_PAST_FENCE, values)
                else:
                    taken = trip.execute(claims.CLAIM, (*values, False))
                requests.append((subscription, lane, limit, claim, taken))
                trip.commit()
        fetched = [self._fetch(trip, claim) for *_, claim, _ in requests]
        trip.commit()

        def receive() -> None:
            for (subscription, lane, limit, claim, taken), events in zip(requests, fetched, strict=True):
                rows = taken.fetchall()
                if lane.drained:
                    size = rows[0][0] if rows else 0
                    lane.empty = bool(rows)
                    lane.blocked = False
                elif lane.blocked:
                    size = rows[0][0] if rows else 0
                    lane.blocked = bool(rows)
                    lane.empty = lane.blocked and size < limit
                else:
                    size, given_back = rows[0] if rows else (0, False)
                    lane.empty = size < limit and not given_back
                    lane.blocked = bool(rows) and size == 0
                    if size == limit and subscription.sessions > 1:
                        self.more.add(lane.name)
                lane.drained = lane.empty and not lane.blocked
                if size:
                    self._received(claim, events.fetchall())

        return receive

    def _fetch(self, trip: RoundTrip, claim: ClaimRow) -> PendingResult:
        return trip.execute(claims.FETCH, (claim.id, self._session, claim.lane), binary=True)

    def _received(self, claim: ClaimRow, rows: list[tuple[Any, ...]]) -> None:
        subscription = self._subscriptions[queue_of(claim.lane)]
        rows.sort()
        size = 0
        is_ordered = subscription.demand is not None and subscription.demand.rules.ordered
        for seq, event_id, headers, published, body, returns in rows:
            if seq in self._in_hand:
                continue  # only in inconsistent tables; if it is another event, the sweep hands it out later
            size += len(body)
            claim.left += 1
            self._in_hand[seq] = claim
            message = Message(event_id, body, decoded(headers), published)
            if is_ordered and (key := h.key(message.headers)) is not None:
                claim.keys[seq] = key
            self.deliveries.append(Delivery(subscription.queue, message, returns, seq, epoch=self._epoch))
        subscription.claimed(claim.left, size, urgent=claim.lane.endswith(URGENT))
        if not claim.left:
            self._empty_claims.append(claim)

    def _delete_empty(self) -> None:
        for claim in self._empty_claims:
            self._connection.execute(claims.SETTLE, (self._session, claim.lane, arrays.numbers([]), [claim.id]))

    def _settle(
        self, trip: RoundTrip, changes: list[PendingStatement], impatient: bool = False
    ) -> PendingResult | None:
        standing = None
        if impatient and self._settled:
            trip.execute(f"SELECT {IMPATIENT}")
        self._send(trip, changes)
        for lane, (seqs, used) in self._done.items():
            standing = trip.execute(claims.SETTLE, (self._session, lane, arrays.numbers(sorted(seqs)), used))
        trip.commit()
        for payload in self._notify:
            trip.execute("SELECT pg_notify($1, $2)", (self._server.schema, payload))
        trip.commit()
        return standing

    def _settle_again(self, error: psycopg.Error) -> PendingResult | None:
        """Repeats the settlements after a lock timeout or a data error, and postpones those of locked events. Returns
        the result of the last ``SETTLE`` statement, if any. Raises any other error."""
        while isinstance(error, errors.LockNotAvailable) or faults.is_data_error(error):
            locked = self._find_locked()
            for seq in locked:
                log.warning(
                    "%s: another transaction has locked the row of a finished job (postroom.events, seq %d). The "
                    "worker records the job's outcome when that transaction ends. If this lasts, look for the "
                    "transaction in pg_stat_activity",
                    queue_of(self._settled[seq].lane),
                    seq,
                )
            self._postpone()
            if faults.is_data_error(error):
                return self._settle_separately()
            try:
                with self._connection.round_trip() as trip:
                    # If no event is locked, the lock has ended, or it is on something that all settlements need.
                    return self._settle(trip, self._changes, impatient=bool(locked))
            except psycopg.Error as again:
                error = again
        raise error

    def _find_locked(self) -> list[int]:
        """Returns and remembers those of the settled events whose rows another transaction has locked."""
        if not self._settled:
            return []
        lanes = list({claim.lane for claim in self._settled.values()})
        locked = [
            seq for (seq,) in self._connection.execute(claims.LOCKED, (lanes, arrays.numbers([*self._settled])))
        ]
        self._locked.update(locked)
        return locked

    def _postpone(self) -> None:
        """Takes the settlements of locked events out of this turn. Those of later events of the same key wait too:
        otherwise the locked event would run again after them if this consumer stopped."""
        waiting = [
            (subscription.queue, seq)
            for subscription in self._subscriptions.active()
            for seq in subscription.postponed
        ]
        if not (self._locked or waiting):
            return
        keys = {(queue, self._in_hand[seq].keys.get(seq)) for queue, seq in waiting}
        moves = {change.moves: change for change in self._changes}
        for seq, claim in list(self._settled.items()):
            queue = queue_of(claim.lane)
            key = claim.keys.get(seq)
            if seq not in self._locked and (key is None or (queue, key) not in keys):
                continue
            keys.add((queue, key))
            self._keep_claimed(seq)
            change = self._subscriptions[queue].postponed[seq] = moves.get(seq)
            if change is None:
                self._done[claim.lane][0].remove(seq)
            else:
                change.postponed = True
                self._changes.remove(change)

    def _settle_separately(self) -> PendingResult | None:
        """Repeats each change in a transaction of its own, so that a data error fails only that one, whose event
        stays held. Then sends the acknowledgements, and returns the result of the last ``SETTLE`` statement, if
        any."""
        for change in self._changes:
            try:
                with self._connection.round_trip() as trip:
                    self._send(trip, [change])
            except psycopg.Error as error:
                if not faults.is_data_error(error):
                    raise
                change.error = faults.failure(error, self._server)
                if change.moves is None:
                    log.warning(
                        "a change to a job or a reply was not stored, because PostgreSQL refused its data: %s",
                        change.error,
                    )
                else:
                    lane = self._keep_claimed(change.moves)
                    self._subscriptions[queue_of(lane)].claimed(1, 0, urgent=lane.endswith(URGENT))
        with self._connection.round_trip() as trip:
            return self._settle(trip, [])

    def _change(self, statement: str, values: Sequence[Any], queue: str | None = None) -> PendingStatement:
        self._changes.append(PendingStatement(statement, values, queue))
        return self._changes[-1]

    def _move(self, statement: str, seq: int, values: Sequence[Any], notified: str | None = None) -> PendingStatement:
        change = PendingStatement(statement, (self._session, self._in_hand[seq].lane, seq, *values), notified)
        self._add_move(seq, change)
        return change

    def _add_move(self, seq: int, change: PendingStatement) -> None:
        claim = self._settled[seq] = self._in_hand[seq]
        self._let_go(queue_of(claim.lane), seq)
        change.moves = seq
        change.postponed = False
        self._changes.append(change)

    def _send(self, trip: RoundTrip, changes: list[PendingStatement]) -> None:
        for change in changes:
            change.result = trip.execute(change.statement, change.values)
            if change.queue is not None:
                self._notify.add(change.queue)

    def _let_go(self, queue: str, seq: int) -> str:
        """Stops counting an event as held, and returns its lane. If it was the last of its claim, marks the claim for
        deletion in this turn."""
        claim = self._in_hand.pop(seq)
        claim.left -= 1
        subscription = self._subscriptions[queue]
        subscription.held -= 1
        if subscription.held_urgent and claim.lane.endswith(URGENT):
            subscription.held_urgent -= 1
        if claim.lane not in self._done:
            self._done[claim.lane] = [], []
        if not claim.left:
            self._done[claim.lane][1].append(claim.id)
        return claim.lane

    def _keep_claimed(self, seq: int) -> str:
        """Undoes ``_let_go`` for a settled event, except that it does not count as held. Returns its lane."""
        claim = self._settled.pop(seq)
        if not claim.left:
            self._done[claim.lane][1].remove(claim.id)
        claim.left += 1
        self._in_hand[seq] = claim
        return claim.lane


def new_claim_id(session: int) -> int:
    """Returns an id with the session in its upper 32 bits, and a counter in the lower ones."""
    return session << 32 | next(_claim_numbers) & 0xFFFFFFFF


def _next_in_turn(subscriptions: Iterable[PostgreSQLSubscription]) -> list[PostgreSQLSubscription]:
    """Returns up to ``MAX_QUEUES`` subscriptions that want events, those first that have waited longest. Half of the
    places are kept for queues that have urgent events, and then for those that have no backlog."""
    wanted_lanes = {subscription: lanes for subscription in subscriptions if (lanes := subscription.wanted())}
    wanting = list(wanted_lanes)
    if len(wanting) > MAX_QUEUES:
        wanting.sort(key=attrgetter("last_turn"))
        urgent = (queue for queue in wanting if any(lane.urgent for lane in wanted_lanes[queue]))
        drained = (queue for queue in wanting if any(lane.drained for lane in wanted_lanes[queue]))
        preferred = _first(MAX_QUEUES // 2, itertools.chain(urgent, drained))
        wanting = _first(MAX_QUEUES, itertools.chain(preferred, wanting))
    number = next(_turn_numbers)
    for subscription in wanting:
        subscription.last_turn = number
    return wanting


def _first(count: int, subscriptions: Iterable[PostgreSQLSubscription]) -> list[PostgreSQLSubscription]:
    """Returns the first ``count`` different subscriptions."""
    distinct: dict[PostgreSQLSubscription, None] = {}
    for subscription in subscriptions:
        distinct[subscription] = None
        if len(distinct) == count:
            break
    return list(distinct)


def _shares(subscription: PostgreSQLSubscription) -> Iterable[tuple[Lane, int]]:
    """Divides the free prefetch among the lanes. Returns each lane with the number of events to claim from it."""
    lanes = subscription.wanted()
    if not lanes:
        return ()
    free = subscription.room(lanes[0])
    urgent = [lane for lane in lanes if lane.urgent]
    if not urgent or len(urgent) == len(lanes):
        return _divided(lanes, free, subscription.limit)
    for_urgent = urgent_quota(subscription.taken, free)
    subscription.taken += free
    others = [lane for lane in lanes if not lane.urgent]
    return [
        *_divided(urgent, for_urgent, subscription.limit),
        *_divided(others, free - for_urgent, subscription.limit),
    ]


def _divided(lanes: Sequence[Lane], free: int, limit: int) -> list[tuple[Lane, int]]:
    share = min(limit, max(1, free // len(lanes)))
    return [(lane, share) for lane in lanes[:free]]
