"""The lines of a queue in PostgreSQL (see ``brokers/lines``).

A round reads without a lock, and then writes in one statement that takes effect only if the head still has the
version that was read. So a process that hangs in the middle of a round holds nobody up.

The events that a round takes get ordinary rows of ``claims``, with a negative place. A session that consumes through
the lines subscribes as ``QUEUE#lines``, which tells it from a session that consumes without them.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct, msgpack

from postroom.base.policy.controls import Control
from postroom.base.wire.message import Headers
from postroom.brokers.lines.events import Arrival, ClaimedEvent, TakenEvent
from postroom.brokers.lines.rows import HEAD, RowChange
from postroom.brokers.lines.store import LineStore, RoundConflict, RoundStart
from postroom.brokers.session import Delivery
from postroom.brokers.tables.claims import SessionLost
from postroom.brokers.tables.columns import decoded
from postroom.brokers.tables.controls import controls_in, key_columns

from . import arrays, claims
from . import line_statements as sql
from .connection import PostgreSQLConnection
from .control_statements import CONTROL_STATEMENTS
from .lanes import LINES, URGENT, event_number, lanes, split_number
from .turn import ClaimRow, PostgreSQLSubscription, new_claim_id

MIN_BATCH_SIZE: Final = 100
"""The least number of events that a round reads from each lane."""

_NEW_CURSOR: Final = b"\x90"
"""An empty array in MessagePack, which decodes to a ``Cursor`` with its defaults."""

_EventRow = tuple[int, str | None, float, str]  # seq, headers, published, id
_event_rows: Final = msgspec.json.Decoder(list[_EventRow])

Receive = Callable[[ClaimRow, list[tuple[Any, ...]]], list[Delivery]]
"""Makes the session the holder of a new claim, given the rows of its events, and returns their deliveries."""


class Cursor(Struct, array_like=True):
    """How far a lane is filed: up to the number ``seq``, as it was in the snapshot ``seen``. While many late events
    are being filed, those that the snapshot ``late_until`` has seen are filed up to ``late_seq``."""

    seq: int = 0
    seen: str = "1:1:"  # a snapshot that has seen no transaction
    late_seq: int = 0
    late_until: str = ""


class PostgreSQLLines(LineStore):
    """The lines of the subscription's queue, for the session ``holder``."""

    def __init__(
        self, connection: PostgreSQLConnection, holder: int, subscription: PostgreSQLSubscription, receive: Receive
    ) -> None:
        self.holder = holder
        self._connection = connection
        self._subscription = subscription
        self._receive = receive
        self._queue = subscription.queue
        self._lanes = lanes(self._queue)
        self._lock = claims.lock_of_lines(connection.server.schema, self._queue)
        self._is_fenced = False
        self._may_have_fence = True  # the session may have adopted one
        self._version: int | None = None
        self._now = 0.0
        self._is_discarded = self._is_reserved = False
        self._returned_claims: set[int] = set()
        self._filed_lanes: list[str] = []  # those that this round has found no more events in

    @property
    def _place(self) -> int:
        return claims.EXCLUSIVE_PLACE if self._subscription.is_exclusive else claims.LINES_PLACE

    @property
    def _is_ordered(self) -> bool:
        demand = self._subscription.demand
        return demand is not None and demand.rules.ordered

    def begin(self, known_version: int | None, is_urgent: bool) -> RoundStart:
        self._returned_claims.clear()
        self._filed_lanes = []
        standing = self._standing(known_version, is_urgent=is_urgent)
        is_taking = self.holder in standing.subscribers and not standing.has_foreign
        if is_taking and (self._is_discarded or not self._is_fenced):
            self._put_up_fence()
            standing = self._standing(known_version, is_urgent=is_urgent)
        return standing

    def _standing(self, known_version: int | None, is_urgent: bool) -> RoundStart:
        with self._connection.round_trip() as trip:
            if is_urgent:
                trip.execute(claims.LOCK, (self._lock,))
                trip.execute(sql.RESERVE, (self._queue, self.holder))
            result = trip.execute(sql.STANDING, (self._queue, self.holder, known_version or 0), binary=True)
        (row,) = result.fetchall()
        registered, self._now, self._version, head, is_taken, subscribers, paused, foreign, controls_version = row
        if not registered:
            raise SessionLost
        if is_taken:
            raise RoundConflict
        self._is_reserved = is_urgent
        self._is_discarded = self._version is None or head == b""
        is_held_back = self._subscription.keys_held_back and self._subscription.is_exclusive
        is_closed = paused or self._subscription.paused or is_held_back  # Only the poll reads the queue's hold.
        return RoundStart(
            self._now,
            self._version,
            head,
            frozenset(subscribers),
            is_paused=is_closed,
            has_foreign=foreign,
            controls_version=controls_version,
        )

    def _put_up_fence(self) -> None:
        schema = self._connection.server.schema
        locks = [claims.lock_of(schema, lane) for lane in self._lanes if not lane.endswith(URGENT)]
        values = self._queue, self.holder, self._lanes, new_claim_id(self.holder), self._place
        with self._connection.round_trip() as trip:
            trip.execute(claims.LOCK, (self._lock,))
            trip.execute(sql.LOCK_ALL, (arrays.numbers(locks),))
            result = trip.execute(sql.FENCE, values)
        if not result.fetchall():
            raise RoundConflict
        self._is_fenced = self._may_have_fence = True

    def read(self, keys: Collection[str]) -> Mapping[str, bytes]:
        wanted = arrays.blobs([key.encode() for key in (HEAD, *keys)])
        with self._connection.round_trip() as trip:
            result = trip.execute(sql.READ, (self._queue, wanted), binary=True)
        rows = {key.decode(): (version, state) for key, version, state in result.fetchall()}
        if rows.pop(HEAD, (None, None))[0] != self._version:
            raise RoundConflict
        return {key: state for key, (_, state) in rows.items()}

    def timers(self, since: float, limit: int) -> list[tuple[str, float]]:
        rows = self._connection.execute(sql.TIMERS, (self._queue, since, limit))
        return [(key.decode(), timer) for key, timer in rows]

    def existing(self, numbers: Collection[int]) -> Mapping[int, Headers]:
        return {number: decoded(headers) for number, headers in self._by_number(sql.EXISTING, numbers).items()}

    def controls(self, keys: Collection[str]) -> list[Control]:
        wanted = arrays.texts(key_columns(keys))
        return controls_in(self._connection.execute(CONTROL_STATEMENTS.of_keys, (self._queue, wanted)))

    def changed_controls(self, after: int, limit: int) -> list[Control]:
        return controls_in(self._connection.execute(CONTROL_STATEMENTS.changed, (self._queue, after, limit)))

    def bodies(self, numbers: Collection[int]) -> Mapping[int, bytes]:
        return self._by_number(sql.BODIES, numbers)

    def _by_number(self, statement: str, numbers: Collection[int]) -> dict[int, Any]:
        places = [split_number(self._queue, number) for number in numbers]
        values = arrays.texts([lane for lane, _ in places]), arrays.numbers([seq for _, seq in places])
        rows = self._connection.execute(statement, values)
        return {event_number(lane, seq): value for lane, seq, value in rows}

    def claims(self) -> list[ClaimedEvent]:
        events = []
        rows = self._connection.execute(sql.CLAIMS, (self._lanes,))
        rows = sorted(rows, key=lambda row: row[1] is not None)  # Claims without a holder come first.
        for claim, holder, returns, lane, seq, headers, published, event_id in rows:
            if holder is None:
                self._returned_claims.add(claim)
            if seq is not None:
                events.append(
                    ClaimedEvent(event_number(lane, seq), holder, returns, decoded(headers), published, event_id)
                )
        return events

    def arrivals(self, cursor: dict[str, bytes], limit: int) -> tuple[list[Arrival], bool]:
        if not cursor:
            self._subscription.expect_events()
            cursor[""] = b""  # the lines are no longer new
        is_stopping = not self._subscription.prefetch  # Then no poll says which lanes have events.
        names = [lane.name for lane in self._subscription.lanes.values() if is_stopping or not lane.empty]
        if not names:
            return [], False
        if self._is_ordered:
            # A deploy that adds or changes the key leaves the events of one key in several lanes.
            names = [name for name in self._subscription.lanes if name in names or not name.endswith(URGENT)]
        cursors = {name: msgpack.decode(cursor.get(name, _NEW_CURSOR), type=Cursor) for name in names}
        # Lanes that have never had an event do not reduce the share of the others.
        used_lanes = sum(name in cursor for name in names) or len(names)
        lane_limit = max(MIN_BATCH_SIZE, limit // max(1, used_lanes))
        rows_by_lane = self._late_pages(cursors, lane_limit)
        rows_by_lane |= self._new_events(
            {name: cursors[name] for name in names if name not in rows_by_lane}, lane_limit
        )
        arrivals = []
        known_headers: dict[str | None, Headers] = {}  # most events of a burst have the same
        for name, rows in rows_by_lane.items():
            if rows or cursors[name].seq:
                self._advance(cursor, name, cursors[name], has_events=bool(rows))
            for seq, text, published, event_id in rows:
                if text not in known_headers:
                    known_headers[text] = decoded(text)
                arrivals.append(Arrival(event_number(name, seq), known_headers[text], published, self._now, event_id))
        arrivals.sort(key=lambda arrival: arrival.number)
        return arrivals, len(self._filed_lanes) < len(names)

    def _advance(self, stored: dict[str, bytes], lane: str, cursor: Cursor, has_events: bool) -> None:
        """Stores a lane's cursor, unless only its snapshot has changed, which is not worth a write."""
        if has_events or lane not in self._filed_lanes:
            stored[lane] = msgpack.encode(cursor)

    def _late_pages(self, cursors: Mapping[str, Cursor], limit: int) -> dict[str, list[_EventRow]]:
        """Returns the next late events of the lanes that have many, and advances their cursors."""
        rows_by_lane = {}
        for name, cursor in cursors.items():
            if not cursor.late_until:
                continue
            values = name, cursor.late_seq, cursor.seq, cursor.seen, cursor.late_until, limit
            ((text,),) = self._connection.execute(sql.LATE_PAGE, values)
            rows = rows_by_lane[name] = _event_rows.decode(text or "[]")
            if len(rows) == limit:
                cursor.late_seq = rows[-1][0]
            else:
                cursor.seen = cursor.late_until
                cursor.late_until = ""
        return rows_by_lane

    def _new_events(self, cursors: Mapping[str, Cursor], limit: int) -> dict[str, list[_EventRow]]:
        """Returns the late and the next events of these lanes, and advances their cursors."""
        numbers = arrays.numbers([cursor.seq for cursor in cursors.values()])
        snapshots = arrays.texts([cursor.seen for cursor in cursors.values()])
        values = arrays.texts(list(cursors)), numbers, snapshots, limit
        rows = list(self._connection.execute(sql.ARRIVALS, values)) if cursors else []
        pages = {name: _event_rows.decode(next_text or "[]") for name, _, _, next_text in rows}
        last_seq = math.inf
        if self._is_ordered:
            # An event beyond the end of a full page could overtake one that is still unread in that page's lane.
            last_seq = min((page[-1][0] for page in pages.values() if len(page) == limit), default=math.inf)
        rows_by_lane = {}
        for name, snapshot, late_text, _ in rows:
            cursor = cursors[name]
            late = _event_rows.decode(late_text or "[]")
            following = [event for event in pages[name] if event[0] <= last_seq]
            if len(late) == limit:
                rows_by_lane[name] = late
                cursor.late_seq = late[-1][0]
                cursor.late_until = snapshot
                continue
            rows_by_lane[name] = late + following
            if following:
                cursor.seq = following[-1][0]
            cursor.seen = snapshot
            if len(following) == len(pages[name]) < limit:
                self._filed_lanes.append(name)
        return rows_by_lane

    def commit(
        self, rows: Sequence[RowChange], replaces_all: bool, taken: Sequence[TakenEvent]
    ) -> tuple[int | None, dict[int, Delivery]]:
        version = self._version
        deliveries: dict[int, Delivery] = {}
        if rows or self._returned_claims or self._is_reserved:
            version, deliveries = self._write(rows, replaces_all=replaces_all, taken=taken)
        for name in self._filed_lanes:
            self._subscription.lanes[name].empty = True
        return version, deliveries

    def _write(
        self, rows: Sequence[RowChange], replaces_all: bool, taken: Sequence[TakenEvent]
    ) -> tuple[int | None, dict[int, Delivery]]:
        version = max((self._version or 0) + 1, int(self._now * 1e6)) if rows else self._version
        groups: dict[tuple[str, int], ClaimRow] = {}
        events = []
        for event in taken:
            lane, seq = split_number(self._queue, event.number)
            if (lane, event.returns) not in groups:
                groups[lane, event.returns] = ClaimRow(new_claim_id(self.holder), lane, 0)
            events.append((groups[lane, event.returns].id, event.returns, lane, seq))
        stored = [row for row in rows if row.state is not None]
        values = (
            *(self._queue, self.holder, self._version or 0, version or 0, replaces_all),
            arrays.blobs([row.key.encode() for row in rows if row.state is None]),
            *_columns([row for row in stored if not row.is_new]),
            *_columns([row for row in stored if row.is_new]),
            *(arrays.numbers(list(self._returned_claims)), self._place),
            arrays.numbers([claim_id for claim_id, _, _, _ in events]),
            arrays.numbers([returns for _, returns, _, _ in events]),
            arrays.texts([lane for _, _, lane, _ in events]),
            arrays.numbers([seq for _, _, _, seq in events]),
        )
        with self._connection.round_trip() as trip:
            trip.execute(claims.LOCK, (self._lock,))
            committed = trip.execute(sql.COMMIT, values)
            if not rows:
                trip.execute(sql.END_RESERVATION, (self._queue, self.holder))
            trip.commit()  # a client that hangs while it reads the bodies must not keep the lock
            ids = arrays.numbers([claim.id for claim in groups.values()])
            fetched = trip.execute(sql.FETCH, (ids,), binary=True) if groups else None
        if not committed.fetchall():
            raise RoundConflict
        return version, self._deliveries(groups.values(), [] if fetched is None else fetched.fetchall())

    def _deliveries(self, new_claims: Collection[ClaimRow], rows: list[tuple[Any, ...]]) -> dict[int, Delivery]:
        by_claim: dict[int, list[tuple[Any, ...]]] = {claim.id: [] for claim in new_claims}
        for row in rows:
            by_claim[row[0]].append(row[1:])
        return {
            event_number(claim.lane, delivery.tag): delivery
            for claim in new_claims
            for delivery in self._receive(claim, by_claim[claim.id])
        }

    def discard(self) -> None:
        if not self._is_discarded:
            with self._connection.round_trip() as trip:
                trip.execute(claims.LOCK, (self._lock,))
                trip.execute(sql.DISCARD, (self._queue,))

    def withdraw(self) -> None:
        if self._may_have_fence:
            self._connection.execute(sql.REMOVE_FENCE, (self._queue, self.holder))
            self._connection.notify(self._queue)
            self._is_fenced = self._may_have_fence = False

    def wake_others(self) -> None:
        self._connection.notify(self._queue + LINES)


def _columns(rows: Sequence[RowChange]) -> tuple[arrays.Array, arrays.Array, arrays.Array]:
    return (
        arrays.blobs([row.key.encode() for row in rows]),
        arrays.floats([-1.0 if row.timer is None else row.timer for row in rows]),
        arrays.blobs([row.state or b"" for row in rows]),
    )
