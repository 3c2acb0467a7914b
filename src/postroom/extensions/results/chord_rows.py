"""Stores the progress of Celery's chords. A chord runs its *body* when all tasks of its *header* have ended.

Each statement is a transaction of its own. A chord has these rows:

- Its own row stores a ``_HeaderProgress``, which says cheaply whether the header may have ended. The parts are
  counted only then, which keeps the cost linear.
- Each header task that has ended has a *part*, which stores its result.
- Each task that was added to the header later has a row, and so does the shape of a nested header.
- The body and the failure each have a *claim*. Only the task that has inserted a claim acts on it.
"""

import uuid
from enum import Enum
from typing import Final

from msgspec import Struct

from postroom.base.wire.reserved_names import CELERY_RESULTS

from . import celery_rows
from .results import DEFAULT_RETENTION, IS_OWN

# The values of the column ``step``. A task's id follows the first two.
_PART: Final = "part "
_ADDED: Final = "added "
_BODY: Final = "body"
_FAILURE: Final = "failure"
_SHAPE: Final = "shape"
_KIND_LENGTH: Final = len(_PART)
"""The number of characters of ``step`` that tell these kinds of rows apart."""

# The values of the column ``state``, in parts and claims.
_OPEN: Final = 0
_DONE: Final = 2
_FAILED: Final = 3

_NO_INDEX: Final = 2**62
"""The ``item`` of a part whose task has no index in the header. It sorts last."""

_ROWS: Final = "queue = %s AND event = %s"
_OWN: Final = f"{_ROWS} AND {IS_OWN}"
_ROW: Final = f"{_ROWS} AND step = %s AND item = %s"
_IS_PART: Final = f"substr(step, 1, {_KIND_LENGTH}) = '{_PART}'"
_ADD_TO_COUNTER: Final = f"UPDATE results SET state = state + %s, expires = %s WHERE {_OWN}"  # noqa: S608
_SET_SIZE: Final = f"UPDATE results SET source = %s, expires = %s WHERE {_OWN}"  # noqa: S608
_READ_PROGRESS: Final = f"SELECT state, source FROM results WHERE {_OWN}"  # noqa: S608
_READ_TOKEN: Final = f"SELECT source FROM results WHERE {_OWN}"  # noqa: S608
_READ_SHAPE: Final = f"SELECT body FROM results WHERE {_ROW}"  # noqa: S608
_READ_CLAIM: Final = f"SELECT state, source, body FROM results WHERE {_ROW}"  # noqa: S608
_FINISH: Final = f"UPDATE results SET state = {_DONE}, body = %s WHERE {_ROW} AND state <> {_DONE}"  # noqa: S608
_HAS_FINISHED_CLAIM: Final = f"""
SELECT 1 FROM results WHERE {_ROWS} AND step IN ('{_BODY}', '{_FAILURE}') AND state = {_DONE}
"""  # noqa: S608
_COUNT_ROWS: Final = f"""
SELECT substr(step, 1, {_KIND_LENGTH}), state, COUNT(*) FROM results WHERE {_ROWS} GROUP BY 1, 2
"""  # noqa: S608
_READ_PARTS: Final = f"SELECT body FROM results WHERE {_ROWS} AND {_IS_PART} ORDER BY item, at"  # noqa: S608
_FORGET_PARTS: Final = f"DELETE FROM results WHERE {_ROWS} AND {_IS_PART}"  # noqa: S608


class ChordClaim(Enum):
    """The action that ends a chord, which one header task claims. The values are stored in the column ``step``."""

    BODY = _BODY
    FAILURE = _FAILURE


class EndedHeader(Struct, frozen=True):
    """A header whose ``size`` tasks have all ended."""

    size: int
    has_failures: bool


class _HeaderProgress(Struct, frozen=True):
    """The contents of a chord's own row.

    Attributes:
        initial_size: The number of header tasks, without those that were added later. The column ``source`` has it.
        counter: The number of calls of ``add_part``, less the number of added tasks. A task that is delivered again
            counts twice, so the counter can be too high. The column ``state`` has it.
    """

    initial_size: int
    counter: int


class _RowCounts(Struct, frozen=True):
    """The exact numbers of a chord's rows."""

    added_tasks: int
    successes: int
    failures: int
    is_body_published: bool


def task_of_part(step: str) -> str:
    """Returns the id of the task whose result a row with this ``step`` has, or an empty string if it is no part."""
    if not step.startswith(_PART):
        return ""
    return step.removeprefix(_PART)


def start_body(claim_id: str, task_id: str, token: str) -> bool:
    """Records that the copy of a chord's body with this token starts. Returns False if another copy has started."""
    event = celery_rows.shorten_key(f"chord-body-{claim_id}-{task_id}")
    if celery_rows.insert(event, source=token, expires=celery_rows.expiry(DEFAULT_RETENTION)):
        return True
    token_rows = celery_rows.select(_READ_TOKEN, CELERY_RESULTS, event)
    return all(first_token == token for (first_token,) in token_rows)


class ChordRows:
    """Reads and writes the rows of one chord, which expire ``retention`` seconds after its latest task."""

    def __init__(self, key: str | bytes, retention: float | None) -> None:
        self._event = celery_rows.shorten_key(key)
        self._key = CELERY_RESULTS, self._event
        self._retention = retention

    def forget_if_finished(self) -> None:
        """Deletes all rows if a claim has been carried out."""
        if celery_rows.select(_HAS_FINISHED_CLAIM, *self._key):
            celery_rows.forget(self._event)

    def set_shape(self, shape: bytes) -> None:
        """Stores how the header is nested."""
        self._touch()
        celery_rows.insert(self._event, _SHAPE, body=shape)

    def shape(self) -> bytes | None:
        """Returns what ``set_shape`` has stored, or None if the header is not nested."""
        shape_rows = celery_rows.select(_READ_SHAPE, *self._key, _SHAPE, 0)
        if not shape_rows:
            return None
        ((shape,),) = shape_rows
        return bytes(shape)

    def set_size(self, size: int) -> None:
        """Stores the number of tasks with which the header begins."""
        self._update_own(_SET_SIZE, str(size))

    def add_task(self, task_id: str) -> None:
        """Makes the header one task larger."""
        self._touch()
        if celery_rows.insert(self._event, _ADDED + celery_rows.shorten_key(task_id)):
            celery_rows.change(_ADD_TO_COUNTER, -1, celery_rows.expiry(self._retention), *self._key, idempotent=False)

    def add_part(self, task_id: str, index: int | None, part: bytes, has_failed: bool) -> str:
        """Stores how a header task has ended, and returns its name for ``claim``. A success replaces a failure."""
        step = _PART + celery_rows.shorten_key(task_id)
        item = _NO_INDEX if index is None else index
        state = _FAILED if has_failed else _DONE
        is_new = celery_rows.insert(self._event, step, item, state=state, body=part)
        if not is_new and not has_failed:
            celery_rows.change(_FINISH, part, *self._key, step, item)
        self._update_own(_ADD_TO_COUNTER, 1)
        return f"{step} {item}"

    def ended_header(self) -> EndedHeader | None:
        """Returns the header if all its tasks have ended and the body has not been published."""
        progress = self._read_progress()
        if progress is None or progress.counter < progress.initial_size:
            return None
        counts = self._count_rows()
        size = progress.initial_size + counts.added_tasks
        if counts.successes + counts.failures < size or counts.is_body_published:
            return None
        return EndedHeader(size=size, has_failures=counts.failures > 0)

    def parts(self) -> list[bytes]:
        """Returns the parts in the order of the header."""
        return [bytes(part) for (part,) in celery_rows.select(_READ_PARTS, *self._key)]

    def claim(self, claim: ChordClaim, claimant: str) -> str | None:
        """Claims the chord's body or failure for the header task ``claimant``, and returns the claim's id. Returns
        None if the claim belongs to another task or has been carried out."""
        claim_id = uuid.uuid4().hex
        if celery_rows.insert(self._event, claim.value, state=_OPEN, source=claimant, body=claim_id.encode()):
            return claim_id
        for state, stored_claimant, stored_id in celery_rows.select(_READ_CLAIM, *self._key, claim.value, 0):
            if state == _OPEN and stored_claimant == claimant:  # The same task has been delivered again.
                return bytes(stored_id).decode()
        return None

    def finish(self, claim: ChordClaim) -> None:
        """Records that a claim has been carried out. After the body, it also deletes the parts."""
        celery_rows.change(_FINISH, b"", *self._key, claim.value, 0)
        if claim is ChordClaim.BODY:
            celery_rows.change(_FORGET_PARTS, *self._key)

    def _read_progress(self) -> _HeaderProgress | None:
        """Returns the chord's own row, or None if the size of the header is not known yet."""
        own_rows = celery_rows.select(_READ_PROGRESS, *self._key)
        if not own_rows:
            return None
        ((state, source),) = own_rows
        if not source:
            return None
        return _HeaderProgress(initial_size=int(source), counter=state)

    def _count_rows(self) -> _RowCounts:
        counts = {(kind, state): count for kind, state, count in celery_rows.select(_COUNT_ROWS, *self._key)}
        return _RowCounts(
            added_tasks=counts.get((_ADDED[:_KIND_LENGTH], _OPEN), 0),
            successes=counts.get((_PART, _DONE), 0),
            failures=counts.get((_PART, _FAILED), 0),
            is_body_published=(_BODY, _DONE) in counts,
        )

    def _touch(self) -> None:
        """Makes sure that the chord has its own row, so that the other rows expire with it."""
        self._update_own(_ADD_TO_COUNTER, 0)

    def _update_own(self, statement: str, value: object) -> None:
        """Changes the chord's own row, which the first caller inserts, and postpones the chord's expiry."""
        expires = celery_rows.expiry(self._retention)
        if not celery_rows.change(statement, value, expires, *self._key):
            celery_rows.insert(self._event, expires=expires)
            celery_rows.change(statement, value, expires, *self._key)
