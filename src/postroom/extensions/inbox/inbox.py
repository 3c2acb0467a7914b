"""The inbox records an event's id in the same transaction as the changes of its handler.

The ids are inserted first, so that a concurrent duplicate waits. A further row marks this run as unfinished; the last
statement deletes it. So the mark is committed only if the handler ends the transaction itself, by DDL on MariaDB or
``executescript`` on SQLite. As long as the mark exists, the ids of the run do not count as consumed: if the run fails
or is killed, its events run again.

A cancellation records an id in the same way. The first character of the column ``run`` tells it from a run. The
column ends with the time of the cancellation, or of the event's publish. A cancelled id is free for any event that is
published later, and one that has run is free for a later event that supersedes it.
"""

import hashlib
import json
import logging
import random
import re
import secrets
import struct
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from postroom.base.databases.dialect import NOW, Dialect, error_code
from postroom.base.databases.namespaces import add_prefix
from postroom.base.signals import Drop, Retry
from postroom.base.wire.headers import SUPERSEDES
from postroom.base.wire.message import Message
from postroom.base.wire.tenants import split_id
from postroom.errors import BrokerError

from .cleanup import Execute

log = logging.getLogger("postroom")

# Error codes after which the same transaction can succeed if it runs again: a deadlock (40P01, 1213), or a conflict
# with another transaction at REPEATABLE READ and SERIALIZABLE (40001, and MariaDB's 1020).
_RETRYABLE: Final = ("40001", "40P01", 1213, 1020)
_LOCK_TIMEOUTS: Final = ("55P03", 1205, 5)  # of PostgreSQL, MySQL and SQLite: the wait for a lock took too long
_DUPLICATE_KEY: Final = "23505"
_ABORTED: Final = "25P02"  # PostgreSQL refuses every statement after an error

_LONG: Final = 1.0  # seconds that a handler may lock SQLite before we warn
_WARNING_INTERVAL: Final = 60.0  # between two such warnings

# No key begins with these prefixes of the column ``run``. Release 0.9 and earlier record a cancellation like a run.
_RUN: Final = "?"
_CANCELLATION: Final = "!"
_TIME: Final = struct.Struct(">d")

# The database's clock, because a wrong clock on one machine would make all machines forget their events.
_INTO: Final = "INTO postroom_inbox (queue, event_id, at, run)"
# All keys of a batch are one text: they have no spaces.
_POSTGRESQL: Final = (
    f"INSERT {_INTO} SELECT %s, event, (SELECT {NOW['postgresql']}), %s"  # noqa: S608 - one time for all rows
    " FROM unnest(string_to_array(%s, ' ')) AS event"
)
# For one event, this is quicker to plan.
_POSTGRESQL_ROW: Final = f"(%s, %s, {NOW['postgresql']}, %s)"
_POSTGRESQL_ONE: Final = f"INSERT {_INTO} VALUES {_POSTGRESQL_ROW}, {_POSTGRESQL_ROW} ON CONFLICT DO NOTHING"  # noqa: S608
_SQLITE: Final = f"INSERT OR IGNORE {_INTO} SELECT %s, value, {NOW['sqlite']}, %s FROM json_each(%s)"  # noqa: S608
_MYSQL: Final = f"INSERT IGNORE {_INTO} VALUES "  # noqa: S608
_MYSQL_ROW: Final = f"(%s, %s, {NOW['mysql']}, %s)"

# Selects those of the given ids whose run still has its mark. The mark is the row ``begun``, whose id is the run.
_UNFINISHED: Final = (
    "SELECT its.event_id, its.run FROM postroom_inbox its"
    " JOIN postroom_inbox begun ON begun.queue = its.queue AND begun.event_id = its.run"
    " WHERE its.queue = %s AND its.event_id IN "
)
_RUNS: Final = "SELECT event_id, run, at FROM postroom_inbox WHERE queue = %s AND event_id IN "
_TAKE_OVER: Final = "UPDATE postroom_inbox SET run = %s, at = {} WHERE queue = %s AND event_id = %s AND "
_FINISH: Final = "DELETE FROM postroom_inbox WHERE queue = %s AND event_id = %s"

# A collation may treat ids as equal that differ in case, accents or final spaces. So only plain ids are stored as
# they are; all others as a digest, which looks different from every plain id.
_PLAIN_ID = re.compile(r"[0-9A-Z_-]{1,64}")
_PLAIN_QUEUE = re.compile(r"[0-9a-z_.-]{1,100}")


class CancelledId(Drop):
    """A cancellation has recorded an event's id. A batch that raises this is split until that event is alone."""


class _Claim(NamedTuple):
    """An id that an event or a cancellation wants to record. ``time`` is that of its publish or its request."""

    id: str
    time: float | None = None
    supersedes: bool = False

    def overrides(self, run: str, recorded_at: float) -> bool:
        """Returns whether it is new although ``run`` has recorded its id. Release 0.10 stores no time there."""
        encoded_time = run.partition("@")[2]
        is_free_later = self.supersedes or (run.startswith(_CANCELLATION) and bool(encoded_time))
        if self.time is None or not is_free_later:
            return False
        return self.time > (_TIME.unpack(bytes.fromhex(encoded_time))[0] if encoded_time else recorded_at)


def _new_run(prefix: str, moment: float | None) -> str:
    """Returns a unique value for the column ``run``, which has room for 32 characters."""
    run = prefix + secrets.token_hex(7)
    return run if moment is None else f"{run}@{_TIME.pack(moment).hex()}"


class SQLInbox(ABC):
    """The inbox of one queue in one database. See ``runtime.database.InboxStore``. A subclass supplies the
    connections and transactions of a framework.

    ``database`` is how messages name the database. ``dialect.error`` is the base class of the framework's errors."""

    def __init__(self, queue: str, database: str, dialect: Dialect) -> None:
        self._named = queue  # the name for messages; ``_queue`` is its stored form
        self._queue = queue_key(queue)
        self._database = database
        self._dialect = dialect
        self._take_over = _TAKE_OVER.format(NOW[dialect.vendor])
        self._warned_at = -_WARNING_INTERVAL

    @abstractmethod
    def start(self) -> None:
        """Raises PostroomError if the table is missing, or the database cannot be reached."""

    @abstractmethod
    def _find_prefix(self) -> str:
        """Returns the prefix of this namespace's queues in the database, as ``ApplicationTable.prefix`` does."""

    @abstractmethod
    def _in_transaction[T](self, act: Callable[[Execute], T]) -> T:
        """Calls ``act`` in a transaction, which is committed unless it raises."""

    @abstractmethod
    def _prepare_commit(self) -> None:
        """Writes what the handler has left pending. Raises if the transaction can only be rolled back."""

    @abstractmethod
    def _rolled_back(self) -> Exception:
        """Returns the error for a handler that has returned although its transaction cannot be committed."""

    def recording(self, ids: Sequence[str], do: Callable[[list[int]], Any], messages: Sequence[Message] = ()) -> Any:
        """Calls ``do`` with the indexes of the new ids, in a transaction that records them, and returns its result. A
        concurrent duplicate waits for that transaction. If the wait takes too long, or the transaction must run
        again, this raises Retry, which costs no attempt."""
        claims = [
            _Claim(event_id, message.published, SUPERSEDES in message.headers)
            for event_id, message in zip(ids, messages, strict=False)
        ]
        return self._recording(_RUN, claims or list(map(_Claim, ids)), do)

    def record_cancellation(
        self,
        event_id: str,
        requested_at: float | None,
        do: Callable[[list[int]], Any] = bool,
        *,
        supersedes: bool = False,
    ) -> Any:
        return self._recording(_CANCELLATION, [_Claim(event_id, requested_at, supersedes)], do)

    def _update_stored_name(self) -> None:
        """Puts the prefix of the namespace into ``_queue``. Call it before a transaction begins."""
        self._queue = add_prefix(self._find_prefix(), queue_key(self._named))

    def _recording(self, prefix: str, claims: Sequence[_Claim], do: Callable[[list[int]], Any]) -> Any:
        try:
            self._update_stored_name()
        except BrokerError as error:
            raise Retry(str(error), after=random.uniform(0.1, 1.0)) from error
        ids = [claim.id for claim in claims]
        begun = False

        def begin(execute: Execute, fresh: list[int]) -> Any:
            nonlocal begun
            if prefix == _RUN and len(fresh) < len(ids) and self._has_cancellation(execute, ids):
                raise CancelledId("its id was cancelled")
            begun = True
            return do(fresh)

        # Nearly always a whole batch is new, and without ON CONFLICT PostgreSQL inserts it faster.
        optimistic = self._dialect.vendor == "postgresql" and len(ids) > 1
        while True:
            try:
                return self._in_transaction(partial(self._record, prefix, claims, begin, optimistic=optimistic))
            except self._dialect.error as error:
                code = error_code(error)
                if code == _DUPLICATE_KEY and optimistic and not begun:
                    optimistic = False
                    continue
                if not begun and self._dialect.is_missing_table(error):
                    self.start()  # a flow has not called this before
                if code in _RETRYABLE:
                    reason = "wants the transaction run again"
                elif code in _LOCK_TIMEOUTS and not begun:
                    reason = "is locked by another transaction"
                else:
                    raise
                raise Retry(f"{self._database} {reason}: {error}", after=random.uniform(0.1, 1.0)) from error

    def record_at_commit(self, event_id: str, requested_at: float) -> bool:
        return False

    def _record(
        self,
        prefix: str,
        claims: Sequence[_Claim],
        do: Callable[[Execute, list[int]], Any],
        execute: Execute,
        optimistic: bool,
    ) -> Any:
        run = _new_run(prefix, max((claim.time for claim in claims if claim.time is not None), default=None))
        fresh = self._begin(execute, run, claims, optimistic=optimistic)
        locked_at = time.monotonic()  # on SQLite, no other connection can write now
        try:
            result = do(execute, fresh)
        finally:
            if self._dialect.vendor == "sqlite":
                self._warn_if_long(time.monotonic() - locked_at)
        if not self._finish(execute, run):
            raise self._rolled_back()
        return result

    def _begin(self, execute: Execute, run: str, claims: Sequence[_Claim], optimistic: bool) -> list[int]:
        """Records the ids and the run. Returns the positions of the ids that no finished run has recorded. On
        PostgreSQL, an ``optimistic`` insert fails if an id is not new."""
        places: dict[str, int] = {}
        for place, claim in enumerate(claims):
            event_key = key(claim.id, _PLAIN_ID)
            if event_key not in places or claim.supersedes:
                places[event_key] = place
        # Always in the same order, so that batches that share events cannot cause a deadlock.
        keys = sorted(places)
        if self._insert(execute, run, [*keys, run], optimistic=optimistic) <= len(keys):
            keys = self._unfinished(execute, run, keys)
            for event_key, other_run, at in sorted(self._runs(execute, list(places))):
                is_new = other_run != run and claims[places[event_key]].overrides(other_run, at)
                if is_new and self._takes_over(execute, run, event_key, other_run):
                    keys.append(event_key)
        return self._without_common_runs(execute, claims, sorted(places[event_key] for event_key in keys))

    def _without_common_runs(self, execute: Execute, claims: Sequence[_Claim], places: list[int]) -> list[int]:
        """Leaves out the positions of tenants' ids that have run without a tenant, which counts for all of them."""
        common_keys = {}
        for place in places:
            chosen_id, label = split_id(claims[place].id)
            if label:
                common_keys[place] = key(chosen_id, _PLAIN_ID)
        if not common_keys:
            return places
        rows = self._runs(execute, list(set(common_keys.values())))
        runs = {event_key: (run, at) for event_key, run, at in rows if not run.startswith(_CANCELLATION)}
        blocking_runs = {place: runs[event_key] for place, event_key in common_keys.items() if event_key in runs}
        return [
            place for place in places if place not in blocking_runs or claims[place].overrides(*blocking_runs[place])
        ]

    def _runs(self, execute: Execute, keys: Sequence[str]) -> list[tuple[str, str, float]]:
        return list(execute(f"{_RUNS}({', '.join(['%s'] * len(keys))})", (self._queue, *keys), changes=False))

    def _takes_over(self, execute: Execute, run: str, event_key: str, other_run: str) -> bool:
        """Gives a recorded id to ``run``. Returns False if a concurrent duplicate was faster."""
        return bool(execute(f"{self._take_over} run = %s", (run, self._queue, event_key, other_run), changes=True))

    def _has_cancellation(self, execute: Execute, ids: Sequence[str]) -> bool:
        rows = self._runs(execute, [key(event_id, _PLAIN_ID) for event_id in ids])
        return any(run.startswith(_CANCELLATION) for _, run, _ in rows)

    def _record_as_cancelled(self, execute: Execute, event_id: str, requested_at: float) -> None:
        run = _new_run(_CANCELLATION, requested_at)
        event_key = key(event_id, _PLAIN_ID)
        if not self._insert(execute, run, [event_key], optimistic=False):
            values = (run, self._queue, event_key, _CANCELLATION)
            execute(f"{self._take_over} substr(run, 1, 1) = %s", values, changes=True)

    def _insert(self, execute: Execute, run: str, rows: list[str], optimistic: bool) -> int:
        vendor = self._dialect.vendor
        if vendor == "postgresql" and len(rows) == 2:  # one event and the mark of its run
            added = execute(_POSTGRESQL_ONE, (self._queue, rows[0], run, self._queue, rows[1], run), changes=True)
        elif vendor == "postgresql":
            statement = _POSTGRESQL if optimistic else f"{_POSTGRESQL} ON CONFLICT DO NOTHING"
            added = execute(statement, (self._queue, run, " ".join(rows)), changes=True)
        elif vendor == "sqlite":
            added = execute(_SQLITE, (self._queue, run, json.dumps(rows)), changes=True)
        else:
            values = [value for row_key in rows for value in (self._queue, row_key, run)]
            added = execute(_MYSQL + ", ".join([_MYSQL_ROW] * len(rows)), values, changes=True)
        return int(added)

    def _unfinished(self, execute: Execute, run: str, keys: list[str]) -> list[str]:
        """Returns the keys that this run has recorded, and takes over those that an unfinished run has committed."""
        rows = execute(f"{_UNFINISHED}({', '.join(['%s'] * len(keys))})", (self._queue, *keys), changes=False)
        taken: list[str] = []
        for event, recording_run in rows:
            if recording_run != run and self._takes_over(execute, run, event, recording_run):
                taken.append(event)
        if taken:
            log.warning(
                "%s: the job is once=True, but it committed its transaction itself and then failed or was killed. "
                "%d of its calls run again, and what that run committed may be written twice. Take DDL, "
                "executescript() and COMMIT out of the job",
                self._named,
                len(taken),
            )
        return [event for event, recording_run in rows if recording_run == run] + taken

    def _finish(self, execute: Execute, run: str) -> bool:
        """Deletes the mark of the run. Returns False if a commit would not store the ids."""
        try:
            self._prepare_commit()
            return bool(execute(_FINISH, (self._queue, run), changes=True))
        except self._dialect.error as error:
            if error_code(error) != _ABORTED:
                raise
            return False

    def _warn_if_long(self, seconds: float) -> None:
        now = time.monotonic()
        if seconds < _LONG or now - self._warned_at < _WARNING_INTERVAL:
            return
        self._warned_at = now
        log.warning(
            "%s: the job is once=True and kept SQLite %s locked for %.1f s. Nobody else can write "
            'meanwhile, and web requests fail with "database is locked". Do the slow part in a job without '
            "once=True, and let it enqueue a once=True job that only writes",
            self._named,
            self._database,
            seconds,
        )


def queue_key(queue: str) -> str:
    """Returns the stored form of a queue's name, without the prefix of a namespace."""
    return key(queue, _PLAIN_QUEUE)


def key(text: str, plain: re.Pattern[str]) -> str:
    """Returns the stored form of a queue's name or an event's id, which is unique in every collation."""
    return text if plain.fullmatch(text) else "#" + hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()
