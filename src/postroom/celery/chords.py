"""Counts the header tasks of a chord, and publishes its body after the last one.

Each statement is a transaction of its own, and the worker may be killed after any of them. Its task is then delivered
again or reported as lost, and both repeat ``Chord.count``. ``results.chord_rows`` describes the rows.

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

from postroom.extensions.results.chord_rows import ChordClaim, ChordRows, start_body

from .message import TaskMessage, headers_of

log = logging.getLogger("postroom")

HEADER: Final = "postroom_chord_body"
"""The header of a body's message. It has the id of the claim, and the token of this copy."""

_HEADER: Final = HEADER.encode()


def is_duplicate(message: TaskMessage) -> bool:
    """Returns whether this is a chord's body, of which another copy has started. The first copy is recorded as
    started. A retry or a redelivery does not count as another copy."""
    if _HEADER not in bytes(message.headers):  # This saves decoding the headers of most tasks.
        return False
    headers = headers_of(message)
    if HEADER not in headers:
        return False
    claim, token = headers[HEADER]
    return not start_body(claim, headers["id"], token)


class Chord:
    """The chord whose header is the group ``group_id``."""

    def __init__(self, backend: Any, group_id: str) -> None:
        self._backend = backend
        self._id = group_id
        self.rows = ChordRows(backend.get_key_for_chord(group_id), backend.chord_retention)

    def begin(self, header_result_args: Sequence[Any]) -> None:
        """Deletes the rows of an earlier, finished run of the chord, and stores how its header is nested if it
        contains groups. Call it before the header is published."""
        self.rows.forget_if_finished()  # a frozen chord is applied again, with the same ids
        members = header_result_args[1]
        # A header that is a generator must not be consumed here, and cannot keep its nesting on Redis either.
        if type(members) in (list, tuple) and any(isinstance(member, GroupResult) for member in members):
            shape = self._backend.app.GroupResult(*header_result_args).as_tuple()
            self.rows.set_shape(ensure_bytes(self._backend.encode(shape)))

    def count(self, request: Any, state: str, result: Any) -> None:
        """Records how a header task has ended. If it is the last one, publishes the body or fails the chord.

        A success replaces a failure, so the body of a failed chord runs when its dead letters have been requeued."""
        backend = self._backend
        part = ensure_bytes(backend.encode([request.id, state, backend.encode_result(result, state)]))
        claimant = self.rows.add_part(
            request.id, request.group_index, part, has_failed=state in states.PROPAGATE_STATES
        )
        header = self.rows.ended_header()
        if header is None:
            return
        claim = ChordClaim.FAILURE if header.has_failures else ChordClaim.BODY
        claim_id = self.rows.claim(claim, claimant)
        if claim_id is not None:
            self._end(canvas.maybe_signature(request.chord, app=backend.app), claim, claim_id, header.size)

    def _end(self, body: Any, claim: ChordClaim, claim_id: str, size: int) -> None:
        """Publishes the body and deletes the parts. If a header task or the publish has failed, it stores the chord's
        failure and calls its errbacks instead."""
        parts = [self._backend.decode(part) for part in self.rows.parts()]
        if len(parts) < size:  # another delivery of this task has published the body, and deleted the parts
            return
        try:
            values = self._values(parts)
            if claim is ChordClaim.FAILURE:  # the failed task has been requeued meanwhile, and it claims the body
                return
            _mark(body, [claim_id, uuid.uuid4().hex])
            body.delay(values)
        except Exception as error:
            log.exception(
                "the chord %s has failed, because one of its tasks failed or its callback could not be enqueued. "
                "The error below says which",
                self._id,
            )
            failure = error if isinstance(error, ChordError) else ChordError(f"Callback error: {error!r}")
            failure.__cause__ = error.__cause__ if failure is error else error
            self._backend.chord_error_from_stack(body, failure)
            if isinstance(error, OperationalError):  # the task becomes a dead letter, and can be requeued
                raise
            if claim is ChordClaim.BODY:  # the claim stays open, for a header task that is requeued
                return
        self.rows.finish(claim)

    def _values(self, parts: list[Any]) -> list[Any]:
        """Returns the results of the header tasks, as the argument of the body. Raises ChordError if one has
        failed."""
        backend = self._backend
        for task_id, state, value in parts:
            if state in states.PROPAGATE_STATES:
                cause = backend.exception_to_python(value)
                raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
        if (shape := self.rows.shape()) is not None:
            header = result_from_tuple(backend.decode(shape), backend.app)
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
    if isinstance(signature, canvas._chain):
        members = members[:1]
    for member in members:
        yield from _first_tasks(member)
