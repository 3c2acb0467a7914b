"""Decodes an event's own row in the table ``results``, whose states have different meanings for jobs and flows."""

from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.states import Outcome
from postroom.extend import find_assignment, is_remote, role_of

from .kinds import RowKind, classify_row
from .result_notes import describe_problem, read_note
from .results import ResultRow
from .states import FlowState, ResultState

SOURCES: Final = {Outcome.CANCELLED: "cancelled", Outcome.DROPPED: "discarded"}
"""The ``source`` of a row whose event has left no dead letter. Release 0.4 has written ``discarded`` for both."""
_OUTCOMES_BY_SOURCE: Final = {source: outcome for outcome, source in SOURCES.items()}


class StoredOutcome(Struct, frozen=True):
    """The outcome of a job or a flow, as its own row records it.

    Attributes:
        row: The event's own row.
        is_flow: Whether the event is a flow.
        outcome: How the event has ended. It is None for a flow that has not.
        error: The reason of a job's dead letter, why the event was cancelled or dropped, or why its result was not
            kept.
    """

    row: ResultRow
    is_flow: bool
    outcome: Outcome | None
    error: str = ""


def decode_outcome(queue: str, row: ResultRow) -> StoredOutcome | None:
    """Decodes an event's own row. Returns None if the row belongs to no job and no flow."""
    is_declared = is_remote(queue) or find_assignment(queue) is not None
    is_declared_flow = is_declared and role_of(queue) is QueueRole.FLOW
    kind = classify_row(queue, row, is_declared_flow=is_declared_flow)
    if kind is RowKind.FLOW:
        return _decode_flow_outcome(row)
    if kind is RowKind.RESULT:
        return _decode_job_outcome(row)
    return None


def _decode_flow_outcome(row: ResultRow) -> StoredOutcome:
    if row.state == FlowState.DONE:
        return StoredOutcome(row, is_flow=True, outcome=Outcome.SUCCEEDED, error=_read_storage_problem(row))
    if row.state == FlowState.CANCELLED:
        return StoredOutcome(row, is_flow=True, outcome=Outcome.CANCELLED, error="it was cancelled or dropped")
    if row.state == FlowState.DEAD:
        return StoredOutcome(row, is_flow=True, outcome=Outcome.FAILED)
    return StoredOutcome(row, is_flow=True, outcome=None)


def _decode_job_outcome(row: ResultRow) -> StoredOutcome:
    if row.state == ResultState.DONE:
        return StoredOutcome(row, is_flow=False, outcome=Outcome.SUCCEEDED, error=_read_storage_problem(row))
    outcome = _OUTCOMES_BY_SOURCE.get(row.source, Outcome.FAILED)
    reason = msgspec.json.decode(row.body)
    if not isinstance(reason, str):
        reason = ""
    return StoredOutcome(row, is_flow=False, outcome=outcome, error=reason)


def _read_storage_problem(row: ResultRow) -> str:
    """Returns why the result of a successful event cannot be read back, or an empty string if it can."""
    result = read_note(row.source, row.body)
    return describe_problem(result) if result.problem else ""
