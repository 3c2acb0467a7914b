"""The rows of Celery's chords. Each statement is a transaction of its own. A chord has:

- Its own row. ``source`` is the size of the header. ``state`` is incremented by each call of ``add_part``, so it is
  never less than the number of parts. The parts are counted only when it has reached the size, which keeps the cost
  linear.
- One *part* for each header task that has ended, with its result, and one row for each task that was added later.
- One *claim* for the body, and one for the failure. Only the task that has inserted a claim acts on it.
"""

import uuid
from enum import Enum
from typing import Final

from msgspec import Struct

from postroom.base.wire.reserved_names import CELERY_RESULTS

from . import celery_rows as rows
from .results import DEFAULT_RETENTION, IS_OWN

# The values of the column ``step``. A task's id follows the first two.
_PART, _ADDED, _BODY, _FAILURE, _SHAPE = "part ", "added ", "body", "failure", "shape"
# The values of the column ``state``, in parts and claims.
_OPEN, _DONE, _FAILED = 0, 2, 3
_NO_INDEX: Final = 2**62

_ROWS: Final = "queue = %s AND event = %s"
_OWN: Final = f"{_ROWS} AND {IS_OWN}"
_ROW: Final = f"{_ROWS} AND step = %s AND item = %s"
_IS_PART: Final = f"substr(step, 1, {len(_PART)}) = '{_PART}'"
_INCREMENT: Final = f"UPDATE results SET state = state + %s, expires = %s WHERE {_OWN}"  # noqa: S608
_SET_SIZE: Final = f"UPDATE results SET source = %s, expires = %s WHERE {_OWN}"  # noqa: S608
_READ_OWN: Final = f"SELECT state, source FROM results WHERE {_OWN}"  # noqa: S608
_READ: Final = f"SELECT state, source, body FROM results WHERE {_ROW}"  # noqa: S608
_FINISH: Final = f"UPDATE results SET state = {_DONE}, body = %s WHERE {_ROW} AND state <> {_DONE}"  # noqa: S608
_IS_CLAIMED: Final = f"""
SELECT 1 FROM results WHERE {_ROWS} AND step IN ('{_BODY}', '{_FAILURE}') AND state = {_DONE}
"""  # noqa: S608
_TOTALS: Final = f"""
SELECT substr(step, 1, {len(_PART)}), state, COUNT(*) FROM results WHERE {_ROWS} GROUP BY 1, 2
"""  # noqa: S608
_PARTS: Final = f"SELECT body FROM results WHERE {_ROWS} AND {_IS_PART} ORDER BY item, at"  # noqa: S608
_FORGET_PARTS: Final = f"DELETE FROM results WHERE {_ROWS} AND {_IS_PART}"  # noqa: S608


class ChordClaim(Enum):
    """What a header task claims. The values are stored in the column ``step``."""

    BODY = _BODY
    FAILURE = _FAILURE


class EndedHeader(Struct, frozen=True):
    """A header whose ``size`` tasks have all ended."""

    size: int
    has_failures: bool


def start_body(claim_id: str, task_id: str, token: str) -> bool:
    """Records that the copy of a chord's body with this token starts. Returns False if another copy has started."""
    event = rows.shorten_key(f"chord-body-{claim_id}-{task_id}")
    if rows.insert(event, source=token, expires=rows.expiry(DEFAULT_RETENTION)):
        return True
    return all(first == token for _, first in rows.select(_READ_OWN, CELERY_RESULTS, event))


class ChordRows:
    """Reads and writes the rows of one chord, which expire ``retention`` seconds after its latest task."""

    def __init__(self, key: str | bytes, retention: float | None) -> None:
        self._event = rows.shorten_key(key)
        self._key = CELERY_RESULTS, self._event
        self._retention = retention

    def forget_if_finished(self) -> None:
        """Deletes all rows if a claim has been carried out."""
        if rows.select(_IS_CLAIMED, *self._key):
            rows.forget(self._event)

    def set_shape(self, shape: bytes) -> None:
        """Stores how the header is nested."""
        self._update_own(_INCREMENT, 0)
        rows.insert(self._event, _SHAPE, body=shape)

    def shape(self) -> bytes | None:
        found = rows.select(_READ, *self._key, _SHAPE, 0)
        return bytes(found[0][2]) if found else None

    def set_size(self, size: int) -> None:
        self._update_own(_SET_SIZE, str(size))

    def add_task(self, task_id: str) -> None:
        """Makes the header one task larger."""
        self._update_own(_INCREMENT, 0)
        if rows.insert(self._event, _ADDED + rows.shorten_key(task_id)):
            rows.change(_INCREMENT, -1, rows.expiry(self._retention), *self._key, idempotent=False)

    def add_part(self, task_id: str, index: int | None, part: bytes, has_failed: bool) -> str:
        """Stores how a header task has ended, and returns its name for ``claim``. A success replaces a failure."""
        step = _PART + rows.shorten_key(task_id)
        item = _NO_INDEX if index is None else index
        is_new = rows.insert(self._event, step, item, state=_FAILED if has_failed else _DONE, body=part)
        if not is_new and not has_failed:
            rows.change(_FINISH, part, *self._key, step, item)
        self._update_own(_INCREMENT, 1)
        return f"{step} {item}"

    def ended_header(self) -> EndedHeader | None:
        """Returns the header if all its tasks have ended and the body has not been published."""
        own = rows.select(_READ_OWN, *self._key)
        if not own:
            return None
        calls, stored_size = own[0]
        if not stored_size or calls < int(stored_size):
            return None
        totals = {(kind, state): number for kind, state, number in rows.select(_TOTALS, *self._key)}
        size = int(stored_size) + totals.get((_ADDED[: len(_PART)], _OPEN), 0)
        failures = totals.get((_PART, _FAILED), 0)
        if totals.get((_PART, _DONE), 0) + failures < size or (_BODY, _DONE) in totals:
            return None
        return EndedHeader(size, failures > 0)

    def parts(self) -> list[bytes]:
        """Returns the parts in the order of the header."""
        return [bytes(part) for (part,) in rows.select(_PARTS, *self._key)]

    def claim(self, claim: ChordClaim, claimant: str) -> str | None:
        """Claims the chord's body or failure for the header task ``claimant``, and returns the claim's id. Returns
        None if the claim belongs to another task or has been carried out."""
        claim_id = uuid.uuid4().hex
        if rows.insert(self._event, claim.value, state=_OPEN, source=claimant, body=claim_id.encode()):
            return claim_id
        for state, source, body in rows.select(_READ, *self._key, claim.value, 0):
            if state == _OPEN and source == claimant:
                return bytes(body).decode()
        return None

    def finish(self, claim: ChordClaim) -> None:
        """Records that a claim has been carried out. After the body, it also deletes the parts."""
        rows.change(_FINISH, b"", *self._key, claim.value, 0)
        if claim is ChordClaim.BODY:
            rows.change(_FORGET_PARTS, *self._key)

    def _update_own(self, statement: str, value: object) -> None:
        """Changes the chord's own row, which the first caller inserts, and postpones the chord's expiry."""
        expires = rows.expiry(self._retention)
        if not rows.change(statement, value, expires, *self._key):
            rows.insert(self._event, expires=expires)
            rows.change(statement, value, expires, *self._key)
