"""Makes a publish or a cancellation depend on the transactions of several databases.

Django does not tell which of them will commit first. So each one whose database has an outbox stores the operation as
held rows, which relays skip while this process lives. When only one transaction is left, the operation joins it in
the usual way. When all have ended, the held rows are deleted. After a crash, a relay publishes them instead.

Django has no callback for a rollback. It forgets the callbacks of the commit instead, which a finalizer notices.
"""

import logging
import time
import weakref
from bisect import bisect
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final

from django.db import connections, transaction

from postroom.base.databases.holder import HEARTBEAT_INTERVAL, Holder
from postroom.base.system.windows import register_at_fork
from postroom.errors import OutboxError
from postroom.extend import QueueOperation, current

log = logging.getLogger("postroom")

_operations: set[HeldOperation] = set()


class HeldOperation:
    """``write`` takes an alias, the operation and optionally its ``holder``, and writes it into that database."""

    def __init__(self, operation: QueueOperation, write: Callable[..., None]) -> None:
        self.began = time.monotonic()
        self.rows: dict[str, tuple[int, int]] = {}  # by alias: the highest ids before and after the insert
        self._operation = operation
        self._write = write
        self._holder = _holder.new_token()
        self._open: set[str] = set()
        self._committed: set[str] = set()
        self._is_decided = False

    def hold(self, surrounding: Sequence[Any], with_outbox: Sequence[str]) -> None:
        """Stores the operation in the databases ``with_outbox``, and follows the ``surrounding`` connections."""
        self._is_decided = True  # An operation whose write raises is discarded.
        _operations.add(self)
        for connection in surrounding:
            self._follow(connection)
        for alias in with_outbox:
            before = _highest_id(alias)
            self._write(alias, self._operation, holder=self._holder)
            self.rows[alias] = before, _highest_id(alias)
        self._is_decided = False

    def _follow(self, connection: Any) -> None:
        self._open.add(connection.alias)
        callback = partial(self._end, connection.alias, has_committed=True)
        vars(callback).update(postroom_events=self._operation.uncommitted(), postroom_is_held=True)
        weakref.finalize(callback, self._end, connection.alias, has_committed=False).atexit = False
        callbacks = connection.run_on_commit
        position = len(callbacks)
        if not connection.atomic_blocks[0]._from_testcase:
            # If an earlier callback raised, Django would forget this one, which would look like a rollback.
            position = bisect(callbacks, False, key=lambda entry: not hasattr(entry[1], "postroom_is_held"))
        callbacks.insert(position, (set(connection.savepoint_ids), callback, False))

    def _end(self, alias: str, has_committed: bool) -> None:
        if alias not in self._open or self not in _operations:
            return
        self._open.remove(alias)
        if has_committed:
            self._committed.add(alias)
        else:
            self._is_decided = True
        try:
            self._proceed()
        except Exception:  # The caller's commit has succeeded, and its other callbacks must run.
            log.exception("%s is left to a worker, because of the error below", self._operation.describe())
        finally:
            if not self._open:
                _operations.discard(self)

    def _proceed(self) -> None:
        if not self._is_decided and len(self._open) <= 1:
            candidates = [alias for alias in self.rows if alias in self._open or not self._open]
            if candidates and not connections[candidates[0]].needs_rollback:
                self._release_into(candidates[0])
        if not self._open:
            for alias in self._committed.intersection(self.rows):
                self._delete(alias)

    def _release_into(self, alias: str) -> None:
        # Rows are missing after ``savepoint_rollback``, which keeps the callbacks, or if a relay has published them.
        if all(map(self._ids, self.rows)):
            with transaction.atomic(alias):
                self._delete(alias)
                self._write(alias, self._operation)
            del self.rows[alias]
        self._is_decided = True

    def _ids(self, alias: str) -> list[int]:
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT id, meta FROM postroom_outbox WHERE id > %s AND id <= %s", self.rows[alias])
            return [number for number, meta in cursor.fetchall() if self._holder.encode() in bytes(meta)]

    def _delete(self, alias: str) -> None:
        ids = [(number,) for number in self._ids(alias)]
        with transaction.atomic(alias, savepoint=False), connections[alias].cursor() as cursor:
            cursor.executemany("DELETE FROM postroom_outbox WHERE id = %s", ids)


def _highest_id(alias: str) -> int:
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT MAX(id) FROM postroom_outbox")
        return int(cursor.fetchone()[0] or 0)


def start_heartbeat() -> None:
    _holder.keep_alive()


def _beat(name: str) -> None:
    """Tells the relays that this process lives. A young row needs no heartbeat, so most requests cause none."""
    application = current().database
    assert application is not None
    young_since = time.monotonic() - HEARTBEAT_INTERVAL
    old = [operation for operation in _operations.copy() if operation.began < young_since]
    for alias in {alias for operation in old for alias in operation.rows.copy()}:
        with suppress(OutboxError), closing(application.open_outbox(alias)) as database:  # The next one may succeed.
            database.beat(name)


_holder: Final = Holder(_operations, _beat)
register_at_fork(after_in_child=_operations.clear)
