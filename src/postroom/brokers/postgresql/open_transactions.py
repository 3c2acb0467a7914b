"""Finds transactions that have been left open in a PostgreSQL database, and says what they hold back.

The database may be the broker's or the application's, so this module does not depend on a driver."""

import re
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from postroom.base.formatting import describe_duration
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem

IDLE_TRANSACTION: Final = 120.0
"""Seconds for which a transaction that has written, or that blocks others, may be idle."""
LONG_TRANSACTION: Final = 600.0
"""Seconds for which any transaction may be open."""
LONG_WAIT: Final = 5.0
"""Seconds for which a transaction may block a statement on the broker's tables or the outbox."""
MAX_AGE: Final = 1_000_000
"""The age, in transaction ids, at which another role's transaction is reported. Its times are hidden."""
MAX_LISTED: Final = 5
MAX_QUERY_LENGTH: Final = 200

# A session that itself waits for a lock is not the cause.
_STALLS: Final = """(session.wait_event_type IS DISTINCT FROM 'Lock' AND EXISTS (
    SELECT FROM pg_stat_activity other
    WHERE CASE WHEN other.wait_event_type = 'Lock' AND other.query_start < clock_timestamp() - interval '{wait:f} s'
                AND other.query ~ 'postroom(_[^ .]+)?"?[.]|postroom_(outbox|relay)'
               THEN session.pid = ANY (pg_blocking_pids(other.pid)) END))"""
# A dump is expected to take long. In READ COMMITTED, an idle transaction has no backend_xmin.
_SESSIONS: Final = f"""
SELECT pid, usename::text, application_name, extract(epoch FROM clock_timestamp() - xact_start)::float8,
       CASE WHEN starts_with(state, 'idle') THEN extract(epoch FROM clock_timestamp() - state_change)::float8 END,
       query, backend_xid IS NOT NULL OR backend_xmin IS NOT NULL,
       (SELECT count(*) FROM pg_stat_activity other
        WHERE CASE WHEN other.wait_event_type = 'Lock' THEN session.pid = ANY (pg_blocking_pids(other.pid)) END),
       (SELECT string_agg(DISTINCT relname, ' ') FROM pg_locks JOIN pg_class ON pg_class.oid = relation
        WHERE pg_locks.pid = session.pid AND relkind IN ('r', 'p') AND mode <> 'AccessShareLock'),
       {_STALLS}
FROM pg_stat_activity session
WHERE datname = current_database() AND pid <> pg_backend_pid() AND usename IS NOT NULL
  AND application_name <> 'pg_dump'
  AND (coalesce(xact_start < clock_timestamp() - interval '{{seconds:f}} s',
                greatest(age(backend_xmin), age(backend_xid)) >= {{age:d}}) OR {_STALLS})
ORDER BY xact_start
"""  # noqa: S608
_PREPARED: Final = """
SELECT gid, quote_literal(gid), extract(epoch FROM clock_timestamp() - prepared)::float8 FROM pg_prepared_xacts
WHERE database = current_database() AND prepared < clock_timestamp() - interval '{seconds:f} s' ORDER BY prepared
"""
_VALUE: Final = re.compile(
    r"""\bE'(?:[^'\\]|''|\\.)*'?|'(?:[^']|'')*'?|(\$(?:[^\W\d]\w*)?\$).*?(?:\1|$)|(?<![\w$])\d[\w.]*"""
    r'|/\*.*?(?:\*/|$)|--[^\n]*|(?P<identifier>"[^"]*")',
    re.DOTALL | re.IGNORECASE,
)
"""Matches the literals and comments of a query, which the server may have truncated. It also matches quoted
identifiers, because an apostrophe in one begins no literal."""
_NO_VACUUM: Final = "Deleted rows are not vacuumed, so tables grow with each job."

Query = Callable[[str], Sequence[Sequence[Any]]]


def find(query: Query) -> list[Problem]:
    """Returns a problem for each transaction that has been open for too long or that blocks Postroom, up to
    ``MAX_LISTED``. ``query`` runs SQL and returns the rows; its exceptions propagate."""
    return [*_of_sessions(query), *_prepared(query)][:MAX_LISTED]


def _of_sessions(query: Query) -> Iterator[Problem]:
    rows = query(_SESSIONS.format(seconds=min(IDLE_TRANSACTION, LONG_TRANSACTION), age=MAX_AGE, wait=LONG_WAIT))
    for pid, user, application, age, idle, last_query, holds_rows, blocked, written, stalls in rows:
        tables = (written or "").split()
        is_once = any(table.endswith("inbox") for table in tables)  # the handler's time limit ends it
        is_abandoned = (idle or 0) >= IDLE_TRANSACTION and (blocked or (holds_rows and not is_once))
        if age is not None and age < LONG_TRANSACTION and not is_abandoned and not stalls:
            continue
        summary = f"Session {pid} of {user} has kept a transaction open for {_describe_age(age)}."
        details = [f"Its application is {application}." if application else "It has no application name."]
        if idle is not None:
            details.append(f"It has been idle for {_describe_age(idle)}.")
        if age is not None:
            masked = " ".join(_VALUE.sub(lambda match: match["identifier"] or "?", last_query).split())
            details.append(f"Last query: {masked[:MAX_QUERY_LENGTH]}{'…' if len(masked) > MAX_QUERY_LENGTH else ''}")
        effects = _effects(tables, holds_rows=holds_rows, blocked=blocked)
        yield Problem(
            Level.CRITICAL if blocked else Level.WARNING,
            CheckState.OPEN_TRANSACTION,
            f"database session {pid}",
            " ".join([summary, effects, *details]),
            f"SELECT pg_terminate_backend({pid})",
            since=None if age is None else time.time() - age,
        )


def _effects(tables: list[str], holds_rows: bool, blocked: int) -> str:
    effects = []
    if blocked:
        effects.append(f"{blocked:,} other {'session is' if blocked == 1 else 'sessions are'} waiting for its locks.")
    if any(table in ("events", "delayed") or table.endswith("outbox") for table in tables):
        effects.append("Jobs that it has enqueued are not delivered until it commits.")
    if tables:
        effects.append(f"Its rows in {', '.join(tables[:MAX_LISTED])} stay locked.")
    if holds_rows:
        effects.append(_NO_VACUUM)
    return " ".join(effects) or "Migrations of the tables that it has read must wait."


def _prepared(query: Query) -> Iterator[Problem]:
    for name, quoted, age in query(_PREPARED.format(seconds=LONG_TRANSACTION)):
        subject = f"prepared transaction {name}"
        summary = f"The {subject} has been open for {_describe_age(age)}. {_NO_VACUUM}"
        remedy = f"ROLLBACK PREPARED {quoted}"
        yield Problem(Level.WARNING, CheckState.OPEN_TRANSACTION, subject, summary, remedy, since=time.time() - age)


def _describe_age(seconds: float | None) -> str:
    return "a long time" if seconds is None else describe_duration(seconds)
