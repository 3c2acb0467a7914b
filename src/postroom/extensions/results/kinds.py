"""Says to which feature a row of the table ``results`` belongs. No column stores that, and the same ``state`` has
another meaning in each kind."""

from enum import Enum, auto

from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.base.wire.stream import is_stream

from .results import OUTPUT, ResultRow
from .schedule_rows import SCHEDULE_QUEUES
from .states import NOT_ENDED, NOT_KEPT, FlowState, ResultState


class RowKind(Enum):
    RESULT = auto()
    """The outcome of an event with ``keep_results``. Its state is a ``ResultState``."""
    FLOW = auto()
    """A flow's own row. Its state is a ``FlowState``."""
    CHECKPOINT = auto()
    """A flow's step, one of its items, or a notification. Its state is a ``StepState``."""
    OUTPUT = auto()
    """A batch of an event's output."""
    CELERY = auto()
    """A result of Celery's backend, or a row of a chord."""
    SCHEDULE = auto()
    """A schedule that was set at run time, its marks, or a pending change."""
    DOCUMENT = auto()
    """A value of ``Documents``."""


def classify_row(queue: str, row: ResultRow, *, is_declared_flow: bool = False) -> RowKind:
    """Returns the kind of one of a queue's rows. ``is_declared_flow`` matters only for a flow that is done and has no
    token in its ``source``, because that row is the same as a job's."""
    if is_stream(queue):
        return RowKind.DOCUMENT
    if queue == CELERY_RESULTS:
        return RowKind.CELERY
    if queue in SCHEDULE_QUEUES:
        return RowKind.SCHEDULE
    if row.step.startswith(OUTPUT):
        return RowKind.OUTPUT
    if row.step:
        return RowKind.CHECKPOINT
    if _is_flow(row, is_declared_flow=is_declared_flow):
        return RowKind.FLOW
    return RowKind.RESULT


def _is_flow(row: ResultRow, *, is_declared_flow: bool) -> bool:
    """Returns whether an event's own row belongs to a flow. Flows and jobs store the same states when they end."""
    if row.state in NOT_ENDED:
        return True
    if row.state == ResultState.DONE:
        has_token = bool(row.source) and not row.source.startswith(NOT_KEPT)
        return has_token or is_declared_flow
    return row.state == FlowState.CANCELLED and row.body == b"null"  # A buried job has a reason as its body.
