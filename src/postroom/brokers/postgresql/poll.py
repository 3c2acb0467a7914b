"""The statements with which a session finds out what other processes have changed, and when it runs them.

Their cost follows the events that have arrived since the previous poll, and not the number of subscriptions."""

import random
import time
from collections.abc import Mapping
from typing import Final

from .claims import late_events
from .connection import PostgreSQLConnection
from .late_commits import late_rows
from .link import ListeningLink
from .liveness import IS_REGISTERED
from .notification_rate import NotificationRate
from .schema import NOW
from .timer import Timer
from .turn import PostgreSQLSubscription

POLL_INTERVAL: Final = 1.0
FAST_POLL_INTERVAL: Final = 0.1
"""The poll interval without notifications: during a flood (see ``notification_rate``), and while busy behind a
pooler."""
POLL_SHARE: Final = 0.1
"""Behind a pooler, the poll interval is this share of the time for which the session has held no event, within the
two limits above."""
ARRIVALS_PER_QUEUE: Final = 20
"""If more new events than this are waiting for each subscribed queue, it is cheaper to look at every lane."""

# Returns whether the session is still registered, a snapshot, the seconds until the next delayed event is due, the
# leader, and a number that changes whenever a session comes or goes. The leader makes delayed events ready.
# $1 session, $2 as $3 of ``claims.PROMOTE``, $3 the time up to which delayed events are ignored
STANDING: Final = f"""
SELECT EXISTS (SELECT {IS_REGISTERED.format("$1")}), pg_current_snapshot()::text,
       (SELECT min(due) FROM postroom.delayed WHERE due > (SELECT greatest({NOW} - $2, $3))) - {NOW},
       coalesce(min(id) FILTER (WHERE direct), min(id)), sum(id + direct::int)::bigint
FROM postroom.sessions
"""  # noqa: S608

# A position for ``late_rows`` with the highest possible ``seq``, so that every row committed since $2 counts as late.
_PREVIOUS_POLL: Final = f"(SELECT $2::pg_snapshot AS seen, {2**63 - 1} AS seq) look"
_POSITION: Final = """LATERAL (
    (SELECT seq, seen FROM postroom.positions WHERE lane = wanted.lane ORDER BY place DESC LIMIT 1)
    UNION ALL SELECT 0, '1:1:' LIMIT 1
) position"""

# Returns the lanes, of all queues, that have an unclaimed event which was committed since the previous poll or was
# given back. A row without a lane means that there are more new events than $1, so that lanes may be missing. With 0,
# it reads no event.
# $2 the snapshot of the previous poll. The condition on xid selects the index ``events_by_arrival``.
ARRIVED: Final = f"""
WITH arrived AS MATERIALIZED (
    SELECT e.* FROM {_PREVIOUS_POLL}, LATERAL {
    late_rows("SELECT lane, seq, xid FROM postroom.events WHERE xid > '1'", "look", "LIMIT $1", order="xid")
} e LIMIT $1
)
SELECT wanted.lane FROM (
    SELECT lane, max(seq) AS last, array_agg(xid) AS transactions FROM arrived GROUP BY lane
) wanted, {_POSITION}
WHERE wanted.last > position.seq
   OR EXISTS (SELECT FROM unnest(transactions) xid WHERE NOT pg_visible_in_snapshot(xid, position.seen))
UNION ALL SELECT DISTINCT lane FROM postroom.claims WHERE holder IS NULL
UNION ALL SELECT NULL FROM arrived HAVING count(*) = $1
"""  # noqa: S608

# The same for the lanes in $1, with a lookup for each. Both statements skip the rows of a transaction that is still
# open, which may be millions.
READY: Final = f"""
SELECT wanted.lane FROM unnest($1::text[]) wanted (lane), {_POSITION}, {_PREVIOUS_POLL}
WHERE (SELECT true FROM {late_events("wanted.lane", "look", "seq, xid")} e
       WHERE e.seq > position.seq OR NOT pg_visible_in_snapshot(e.xid, position.seen) LIMIT 1)
"""  # noqa: S608

# Returns those of the queues in $1 that have events with keys.
# The planner would turn EXISTS into a join, which reads the whole table.
KEYED: Final = """
SELECT queue FROM unnest($1::text[]) queue
WHERE (SELECT true FROM postroom.events WHERE lane > queue || '#!' AND lane < queue || '$' LIMIT 1)
"""

# Returns the session's rank among the subscribers, and their number. $1 session, $2 the names under which it
# subscribes
RANKS: Final = """
SELECT queue, rank, size FROM unnest($2::text[]) known (queue), LATERAL (
    SELECT count(*) FILTER (WHERE session < $1) AS rank, count(*) AS size FROM postroom.subscriptions
    WHERE queue = known.queue
) present
WHERE size > 0
"""

QUESTIONS: Final = """
DELETE FROM postroom.questions WHERE seq = ANY (ARRAY(
    SELECT seq FROM postroom.questions WHERE session = $1 FOR UPDATE SKIP LOCKED))
RETURNING seq, asker, expires, queue, event, how
"""


class PollTimer(Timer):
    """The time of a session's next poll, which depends on whether its ``link`` receives notifications."""

    def __init__(self, link: ListeningLink) -> None:
        super().__init__()
        self._link = link
        self._phase = random.uniform(0, FAST_POLL_INTERVAL)  # Sessions take turns instead of polling together.
        self._busy_at = time.monotonic()  # when the session last held an event

    def restart(self, now: float) -> None:
        self.at = self._next_poll(now)

    def on_busy(self, now: float) -> None:
        """Reports that a session behind a pooler holds events."""
        self._busy_at = now
        self.bring_forward(self._next_poll(now))

    def _next_poll(self, now: float) -> float:
        """Returns when the first poll after ``now`` is due."""
        if self._link.listening:
            return now + POLL_INTERVAL
        interval = FAST_POLL_INTERVAL
        if not self._link.can_listen:
            idle_seconds = now - self._busy_at
            interval = max(FAST_POLL_INTERVAL, min(idle_seconds * POLL_SHARE, POLL_INTERVAL))
        return now + interval - (now + self._phase) % FAST_POLL_INTERVAL


class SubscriberRanks:
    """Keeps a session's rank among the subscribers of each queue up to date, and tells ``flood`` their number."""

    def __init__(self, subscriptions: Mapping[str, PostgreSQLSubscription], flood: NotificationRate) -> None:
        self.fleet: int | None = None  # changes whenever a session comes or goes
        self.stale: set[str] = set()  # the queues whose subscribers the next poll counts again
        self._subscriptions = subscriptions
        self._flood = flood

    def update(self, connection: PostgreSQLConnection, session: int, fleet: int) -> None:
        """Updates the session's rank in the queues whose subscribers may have changed."""
        known = self._subscriptions
        if fleet != self.fleet:
            self.fleet = fleet
            self.stale.update(known)
        stale = {known[queue].name: known[queue] for queue in self.stale if queue in known}
        if stale:
            for name, rank, sessions in connection.execute(RANKS, (session, list(stale))):
                stale[name].rank = rank
                stale[name].sessions = sessions
        for subscription in stale.values():
            subscribers = subscription.sessions if subscription.prefetch else None
            self._flood.count_subscribers(subscription.queue, subscribers)
        self.stale.clear()
