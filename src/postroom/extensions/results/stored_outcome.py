"""Decodes an event's own row in the table ``results``, whose states have different meanings for jobs and flows."""

from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.states import Outcome
from postroom.extend import find_assignment

from .kinds import RowKind, classify_row
from .result_notes import read_note
from .results import ResultRow
from .states import FlowState, ResultState

SOURCES: Final = {Outcome.CANCELLED: "cancelled", Outcome.DROPPED: "discarded"}
"""The ``source`` of a row whose event has left no dead letter. Release 0.4 has written ``discarded`` for both."""


class StoredOutcome(Struct, frozen=True):
    """``outcome`` is None for a flow that has not ended. ``error`` is the reason of a job's dead letter, why the
    event was cancelled or dropped, or why its result was not kept."""

    row: ResultRow
    is_flow: bool
    outcome: Outcome | None
    error: str = ""


def decode_outcome(queue: str, row: ResultRow) -> StoredOutcome | None:
    """Decodes an event's own row. Returns None if the row belongs to no job and no flow."""
    assignment = find_assignment(queue)
    kind = classify_row(queue, row, is_declared_flow=assignment is not None and assignment.role is QueueRole.FLOW)
    if kind is RowKind.FLOW:
        return _decode_flow_outcome(row)
    return _decode_job_outcome(row) if kind is RowKind.RESULT else None


def _decode_flow_outcome(row: ResultRow) -> StoredOutcome:
    if row.state == FlowState.DONE:
        return StoredOutcome(row, True, Outcome.SUCCEEDED, _read_storage_problem(row))
    if row.state == FlowState.CANCELLED:
        return StoredOutcome(row, True, Outcome.CANCELLED, "it was cancelled or dropped")
    return StoredOutcome(row, True, Outcome.FAILED if row.state == FlowState.DEAD else None)


def _decode_job_outcome(row: ResultRow) -> StoredOutcome:
    if row.state == ResultState.DONE:
        return StoredOutcome(row, False, Outcome.SUCCEEDED, _read_storage_problem(row))
    outcome = next((outcome for outcome, source in SOURCES.items() if source == row.source), Outcome.FAILED)
    reason = msgspec.json.decode(row.body)
    return StoredOutcome(row, False, outcome, reason if isinstance(reason, str) else "")


def _read_storage_problem(row: ResultRow) -> str:
    return row.source if read_note(row.source, row.body).problem else ""
