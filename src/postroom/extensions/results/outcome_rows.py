"""The rows of ``keep_results``: what an event has returned, or why it has no result."""

import time
from collections.abc import Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.base.wire.event import Progress
from postroom.base.wire.message import Headers
from postroom.base.wire.tenants import tenant_headers
from postroom.extend import ResultsTable

from .argument_hashes import ARGUMENTS
from .results import COLUMNS, MAX_RETENTION, OF_EVENT, SET_OWN, WRITE, ResultRow, Results
from .states import ResultState

_PROGRESS: Final = "postroom-progress"
"""The key of an ended flow's last progress, which is stored beside the headers that name its tenant."""

_SET_IF_OLDER: Final = f"{SET_OWN} AND at <= %s"
_INSERT: Final = f"INSERT INTO results (queue, event, expires, {COLUMNS}) VALUES "  # noqa: S608
_RESULT_VALUES: Final = (
    f"(%s, %s, %s, '', 0, {ResultState.DONE:d}, %s, %s, %s), (%s, %s, NULL, '{ARGUMENTS}', 0, 0, %s, %s, %s)"
)
_OR_KEEP: Final = " ON CONFLICT DO NOTHING"
_OR_REPLACE: Final = """ ON CONFLICT (queue, event, step, item) DO UPDATE
SET expires = excluded.expires,
    state = excluded.state, source = excluded.source, body = excluded.body, at = excluded.at
"""
_SET_ARGUMENTS: Final = f"""
UPDATE results SET source = %s, body = %s, at = %s, expires = %s
WHERE {OF_EVENT} AND step = '{ARGUMENTS}' AND item = 0
"""  # noqa: S608


class KeptResult(Struct, gc=False):
    """What an event has returned, the hashes of its arguments, and what ``encode_tenant`` returns for it."""

    queue: str
    event: str
    source: str
    body: bytes
    hashes: str
    tenant: bytes
    retention: float


def encode_tenant(headers: Headers, progress: Progress | None = None) -> bytes:
    """Returns those of an event's headers that name its tenant, as JSON. A flow adds its last ``progress``."""
    fields: dict[str, Any] = tenant_headers(headers)
    return msgspec.json.encode(fields if progress is None else fields | {_PROGRESS: progress})


def progress_in(row: ResultRow) -> Progress | None:
    """Returns the progress in the row with the hashes of a flow's arguments."""
    fields = msgspec.json.decode(row.body) or {}
    return msgspec.convert(fields.get(_PROGRESS), Progress | None)


def set_done(table: ResultsTable, kept_results: Sequence[KeptResult]) -> bool:
    """Stores results in the place of any earlier outcomes. Returns whether there were none, which takes a single
    statement. Only a broker's own table takes several results at once."""
    insert, values = _make_insert(kept_results)
    if table(insert + _OR_KEEP, values, WRITE) == 2 * len(kept_results):
        return True
    if len(kept_results) > 1:
        replace_done(table, kept_results)
    else:  # The application's database may be MySQL, which cannot replace rows in that way.
        (kept,) = kept_results
        OutcomeRows(table, kept.queue).replace_result(kept)
    return False


def replace_done(table: ResultsTable, kept_results: Sequence[KeptResult]) -> None:
    """Stores results in a broker's own table with a single statement, whatever rows their events have."""
    insert, values = _make_insert(kept_results)
    table(insert + _OR_REPLACE, values, WRITE)


def _make_insert(kept_results: Sequence[KeptResult]) -> tuple[str, list[object]]:
    now = time.time()
    latest_results = {(kept.queue, kept.event): kept for kept in kept_results}
    values: list[object] = []
    for kept in latest_results.values():
        values += kept.queue, kept.event, now + kept.retention, kept.source, kept.body, now
        values += kept.queue, kept.event, kept.hashes, kept.tenant, now
    return _INSERT + ", ".join([_RESULT_VALUES] * len(latest_results)), values


class OutcomeRows(Results):
    """Writes the outcomes of a queue's events. ``StoredOutcome`` decodes them."""

    def replace_result(self, kept: KeptResult) -> None:
        self._change(_SET_ARGUMENTS, kept.hashes, kept.tenant, time.time(), None, self._queue, kept.event)
        self._write_own(SET_OWN, kept.event, ResultState.DONE, kept.source, kept.body, kept.retention)

    def set_arguments(
        self, event: str, hashes: str, retention: float = MAX_RETENTION, tenant: bytes = b"null"
    ) -> None:
        """Stores the hashes of an event's arguments, and its tenant. ``retention`` applies as long as it has no row
        of its own."""
        if not self.add(event, ARGUMENTS, item=0, state=0, source=hashes, body=tenant, retention=retention):
            now = time.time()
            self._change(_SET_ARGUMENTS, hashes, tenant, now, now + retention, self._queue, event)

    def read_tenant(self, event: str) -> Headers | None:
        """Returns the headers that name an ended event's tenant. Release 0.11 and earlier have not stored them."""
        row = self.one(event, ARGUMENTS)
        fields = None if row is None else msgspec.json.decode(row.body)
        return None if fields is None else tenant_headers(fields)

    def read_progress(self, event: str) -> Progress | None:
        """Returns the last progress of a flow that has ended."""
        row = self.one(event, ARGUMENTS)
        return None if row is None else progress_in(row)

    def set_buried(
        self, event: str, reason: bytes, replaces_until: float, retention: float, source: str = ""
    ) -> None:
        """Stores why an event has no result, unless its id has an outcome that is newer than ``replaces_until``.
        Pass a ``source`` if the event has left no dead letter."""
        self._write_own(_SET_IF_OLDER, event, ResultState.BURIED, source, reason, retention, replaces_until)
