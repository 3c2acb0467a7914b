"""Removes ready events from a queue, for ``purge`` and ``move``.

It claims them like a consumer's session. So no consumer gets an event that is being removed, and if this process
dies, the events return to their places."""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from msgspec import Struct

from postroom.base.wire.message import Message
from postroom.brokers.tables.columns import message

from . import claims, line_statements, liveness
from .connection import PostgreSQLConnection
from .lanes import lanes

LEASE: Final = 300.0
"""Seconds that one page may take before the session counts as dead."""

_LAST_SEQ: Final = "SELECT coalesce(max(seq), 0) FROM postroom.events WHERE lane = $1"
# The positions of a queue with lines are at the beginning, so a claim also gets the events that sessions hold.
_CLAIMED_AND_HELD_SEQS: Final = """
SELECT seqs, ARRAY(SELECT unnest(seqs) FROM postroom.claims WHERE lane = $2 AND holder <> $3)
FROM postroom.claims WHERE id = $1
"""


class Page(Struct, frozen=True):
    """A batch of claimed events: their lane, the claim's id, and their sequence numbers."""

    lane: str
    claim: int
    seqs: Sequence[int]


class DeletionSession:
    """A session that claims events for deletion instead of for a consumer."""

    def __init__(self, connection: PostgreSQLConnection, session: int) -> None:
        self._connection = connection
        self._session = session
        self._claims = itertools.count(session << 32)  # The upper half of a claim's id is its session.

    def pages(self, queue: str, most: int) -> Iterator[Page]:
        """Claims the events that are ready now, in order, and yields them in pages of at most ``most``."""
        with self._connection.round_trip() as trip:
            trip.execute(claims.LOCK, (claims.lock_of_lines(self._connection.server.schema, queue),))
            trip.execute(line_statements.INTERRUPT, (queue, self._session))
            trip.execute(line_statements.DISCARD, (queue,))
        for lane in lanes(queue):
            ((last,),) = self._connection.execute(_LAST_SEQ, (lane,))
            newer: list[int] = []
            while last and not newer:
                claim = next(self._claims)
                self._connection.execute(liveness.RENEW_LEASE, (self._session, LEASE))
                with self._connection.round_trip() as trip:
                    trip.execute(claims.LOCK, (claims.lock_of(self._connection.server.schema, lane),))
                    trip.execute(claims.CLAIM, (lane, most, self._session, claim, True))
                    trip.commit()
                    claimed = trip.execute(_CLAIMED_AND_HELD_SEQS, (claim, lane, self._session))
                rows = claimed.fetchall()
                if not rows:
                    break
                ((seqs, held),) = rows
                taken = sorted(seq for seq in {*seqs} - {*held} if seq <= last)
                newer = sorted(seq for seq in seqs if seq > last)
                if newer:
                    values = self._session, claim, newer, taken, next(self._claims)
                    self._connection.execute(claims.GIVE_BACK, values)
                if taken:
                    yield Page(lane, claim, taken)

    def messages(self, page: Page) -> list[Message]:
        rows = sorted(self._connection.execute(claims.FETCH, (page.claim, self._session, page.lane)))
        wanted = set(page.seqs)
        return [
            message(event_id, body, headers, published)
            for seq, event_id, headers, published, body, _ in rows
            if seq in wanted
        ]

    def delete(self, page: Page) -> int:
        """Deletes the events of a page, and returns their number."""
        values = self._session, page.lane, page.seqs, [page.claim]
        ((deleted,),) = self._connection.execute(claims.SETTLE_AND_COUNT, values)
        return int(deleted)


@contextmanager
def taker(connection: PostgreSQLConnection) -> Iterator[DeletionSession]:
    """Releases the claims of dead sessions, registers a session, and yields a ``DeletionSession`` for it. Afterwards
    ends that session, which gives back the undeleted events."""
    liveness.remove_dead(connection)
    session = liveness.register(connection, "postroom").session
    try:
        yield DeletionSession(connection, session)
    finally:
        if connection.usable:
            liveness.leave(connection, session)
