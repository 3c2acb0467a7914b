"""Counts the header tasks of a chord, and publishes its body after the last one.

Each statement is a transaction of its own, and the worker may be killed after any of them. Its task is then delivered
again or reported as lost, and both repeat ``Chord.count``. The rows of a chord are:

- Its own row. ``source`` is the size of the header. ``state`` is incremented by each call of ``count``, so it is
  never less than the number of parts. The parts are counted only when it has reached the size, which keeps the cost
  linear.
- One *part* for each header task that has ended, with its result, and one row for each task that was added later.
- One *claim* for the body, and one for the failure. Only the task that has inserted a claim acts on it.

A worker that is killed between publishing the body and recording that publishes it again. So each copy of the body
has a token in a header, and ``is_duplicate`` lets only the first token run.
"""

import logging
import uuid
from collections.abc import Iterator, Sequence
from typing import Any, Final

from celery import canvas, states
from celery.exceptions import ChordError
from celery.result import GroupResult, allow_join_result, result_from_tuple
from kombu.exceptions import OperationalError
from kombu.utils.encoding import ensure_bytes

from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.extensions.results.results import DEFAULT_RETENTION, IS_OWN

from . import result_rows as rows
from .message import TaskMessage, headers_of

log = logging.getLogger("postroom")

HEADER: Final = "postroom_chord_body"
"""The header of a body's message. It has the id of the claim, and the token of this copy."""

_HEADER: Final = HEADER.encode()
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


def is_duplicate(message: TaskMessage) -> bool:
    """Returns whether this is a chord's body, of which another copy has started. The first copy is recorded as
    started. A retry or a redelivery does not count as another copy."""
    if _HEADER not in bytes(message.headers) or HEADER not in (headers := headers_of(message)):
        return False
    claim, token = headers[HEADER]
    event = rows.shortened(f"chord-body-{claim}-{headers['id']}")
    if rows.insert(event, source=token, expires=rows.expiry(DEFAULT_RETENTION)):
        return False
    return any(first != token for _, first in rows.select(_READ_OWN, CELERY_RESULTS, event))


class Chord:
    """The rows of the chord whose header is the group ``group_id``."""

    def __init__(self, backend: Any, group_id: str) -> None:
        self._backend = backend
        self._id = group_id
        self._event = rows.shortened(backend.get_key_for_chord(group_id))
        self._key = CELERY_RESULTS, self._event

    def begin(self, header_result_args: Sequence[Any]) -> None:
        """Deletes the rows of an earlier, finished run of the chord, and stores how its header is nested if it
        contains groups. Call it before the header is published."""
        if rows.select(_IS_CLAIMED, *self._key):  # a frozen chord is applied again, with the same ids
            rows.forget(self._event)
        members = header_result_args[1]
        # A header that is a generator must not be consumed here, and cannot keep its nesting on Redis either.
        if type(members) in (list, tuple) and any(isinstance(member, GroupResult) for member in members):
            self._update_own(_INCREMENT, 0)
            shape = self._backend.app.GroupResult(*header_result_args).as_tuple()
            rows.insert(self._event, _SHAPE, body=ensure_bytes(self._backend.encode(shape)))

    def set_size(self, size: int) -> None:
        """Records the size of the header. Celery does that just before it publishes the last task."""
        self._update_own(_SET_SIZE, str(size))

    def add(self, task_id: str) -> None:
        """Makes the chord wait for one more task. A header task calls this before it returns."""
        self._update_own(_INCREMENT, 0)
        if rows.insert(self._event, _ADDED + rows.shortened(task_id)):
            rows.change(_INCREMENT, -1, self._expiry(), *self._key, idempotent=False)

    def count(self, request: Any, state: str, result: Any) -> None:
        """Records how a header task has ended. If it is the last one, publishes the body or fails the chord.

        A success replaces a failure, so the body of a failed chord runs when its dead letters have been requeued."""
        backend, failed = self._backend, state in states.PROPAGATE_STATES
        step = _PART + rows.shortened(request.id)
        item = _NO_INDEX if request.group_index is None else request.group_index
        part = ensure_bytes(backend.encode([request.id, state, backend.encode_result(result, state)]))
        if not rows.insert(self._event, step, item, state=_FAILED if failed else _DONE, body=part) and not failed:
            rows.change(_FINISH, part, *self._key, step, item)
        self._update_own(_INCREMENT, 1)
        own = rows.select(_READ_OWN, *self._key)
        if not own or not own[0][1] or own[0][0] < int(own[0][1]):
            return
        totals = {(kind, state): number for kind, state, number in rows.select(_TOTALS, *self._key)}
        size = int(own[0][1]) + totals.get((_ADDED[: len(_PART)], _OPEN), 0)
        failures = totals.get((_PART, _FAILED), 0)
        if totals.get((_PART, _DONE), 0) + failures < size or (_BODY, _DONE) in totals:
            return
        outcome = _FAILURE if failures else _BODY
        claim = self._claim(outcome, f"{step} {item}")
        if claim is not None:
            self._end(canvas.maybe_signature(request.chord, app=backend.app), outcome, claim, size)

    def _claim(self, outcome: str, claimant: str) -> str | None:
        """Claims the chord's body or failure for the header task ``claimant``, and returns the claim's id. Returns
        None if the claim belongs to another task or has been carried out."""
        id = uuid.uuid4().hex
        if rows.insert(self._event, outcome, state=_OPEN, source=claimant, body=id.encode()):
            return id
        for state, source, body in rows.select(_READ, *self._key, outcome, 0):
            if state == _OPEN and source == claimant:
                return bytes(body).decode()
        return None

    def _end(self, body: Any, outcome: str, claim: str, size: int) -> None:
        """Publishes the body and deletes the parts. If a header task or the publish has failed, it stores the chord's
        failure and calls its errbacks instead. ``outcome`` is what was claimed: ``_BODY`` or ``_FAILURE``."""
        parts = [self._backend.decode(bytes(part)) for (part,) in rows.select(_PARTS, *self._key)]
        if len(parts) < size:  # another delivery of this task has published the body, and deleted the parts
            return
        try:
            values = self._values(parts)
            if outcome == _FAILURE:  # the failed task has been requeued meanwhile, and it claims the body
                return
            _mark(body, [claim, uuid.uuid4().hex])
            body.delay(values)
        except Exception as error:
            log.exception("the chord %s has failed", self._id)
            failure = error if isinstance(error, ChordError) else ChordError(f"Callback error: {error!r}")
            failure.__cause__ = error.__cause__ if failure is error else error
            self._backend.chord_error_from_stack(body, failure)
            if isinstance(error, OperationalError):  # the task becomes a dead letter, and can be requeued
                raise
            if outcome == _BODY:  # the claim stays open, for a header task that is requeued
                return
        rows.change(_FINISH, b"", *self._key, outcome, 0)
        if outcome == _BODY:
            rows.change(_FORGET_PARTS, *self._key)

    def _values(self, parts: list[Any]) -> list[Any]:
        """Returns the results of the header tasks, as the argument of the body. Raises ChordError if one has
        failed."""
        backend = self._backend
        for task_id, state, value in parts:
            if state in states.PROPAGATE_STATES:
                cause = backend.exception_to_python(value)
                raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
        for _, _, shape in rows.select(_READ, *self._key, _SHAPE, 0):
            header = result_from_tuple(backend.decode(bytes(shape)), backend.app)
            return list(self._value_of(header, {task_id: value for task_id, _, value in parts}))
        return [value for _, _, value in parts]

    def _value_of(self, result: Any, values: dict[str, Any]) -> Any:
        """Returns the value of a task, or the list of a group's values. It prefers ``values``, which come from the
        parts, because the stored results may have expired. Celery's ``join_native`` would wait for those forever."""
        if isinstance(result, GroupResult):
            return [self._value_of(member, values) for member in result.results]
        if result.id in values:
            return values[result.id]
        with allow_join_result():
            return result.get(timeout=self._backend.app.conf.result_chord_join_timeout)

    def _update_own(self, statement: str, value: object) -> None:
        """Changes the chord's own row, which the first caller inserts, and postpones the chord's expiry."""
        if not rows.change(statement, value, self._expiry(), *self._key):
            rows.insert(self._event, expires=self._expiry())
            rows.change(statement, value, self._expiry(), *self._key)

    def _expiry(self) -> float | None:
        return rows.expiry(self._backend.chord_retention)


def _mark(body: Any, value: list[str]) -> None:
    """Sets ``HEADER`` to ``value`` in the first tasks of a chord's body, which are published when it is applied."""
    for task in _first_tasks(body):
        task.options["headers"] = {**(task.options.get("headers") or {}), HEADER: value}


def _first_tasks(signature: Any) -> Iterator[Any]:
    if not isinstance(signature, canvas.group | canvas._chain | canvas._chord):
        yield signature
        return
    tasks = signature.tasks
    members = [tasks] if isinstance(tasks, canvas.Signature) else list(tasks)
    for member in members[:1] if isinstance(signature, canvas._chain) else members:
        yield from _first_tasks(member)
