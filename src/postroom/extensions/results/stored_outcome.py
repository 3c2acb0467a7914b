"""Decodes an event's own row in the table ``results``, whose states have different meanings for jobs and flows."""

from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.wire.flow_queues import SIGNALS_SUFFIX
from postroom.base.wire.states import Outcome
from postroom.extend import find_assignment

from .results import Row
from .states import NOT_ENDED, NOT_KEPT, FlowState, ResultState

SOURCES: Final = {Outcome.CANCELLED: "cancelled", Outcome.DROPPED: "discarded"}
"""The ``source`` of a row whose event has left no dead letter. Release 0.4 has written ``discarded`` for both."""


class StoredOutcome(Struct, frozen=True):
    """``outcome`` is None for a flow that has not ended. ``error`` is the reason of a job's dead letter, why the
    event was cancelled or dropped, or why its result was not kept."""

    row: Row
    is_flow: bool
    outcome: Outcome | None
    error: str = ""

    @classmethod
    def of(cls, queue: str, row: Row) -> "StoredOutcome":
        is_declared_flow = find_assignment(queue + SIGNALS_SUFFIX) is not None
        if row.state in NOT_ENDED:
            return cls(row, True, Outcome.FAILED if row.state == FlowState.DEAD else None)
        if row.state == ResultState.DONE and row.source.startswith(NOT_KEPT):
            return cls(row, is_declared_flow, Outcome.SUCCEEDED, row.source)
        if row.state == ResultState.DONE:
            return cls(row, is_declared_flow or bool(row.source), Outcome.SUCCEEDED)  # A flow stores its token.
        if row.body == b"null":
            return cls(row, True, Outcome.CANCELLED, "it was cancelled or dropped")
        outcome = next((outcome for outcome, source in SOURCES.items() if source == row.source), Outcome.FAILED)
        reason = msgspec.json.decode(row.body)
        return cls(row, False, outcome, reason if isinstance(reason, str) else "")
