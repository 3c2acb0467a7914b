"""The part of flows in ``postroom erase``: a flow that has not ended must do so before its rows are deleted."""

from collections.abc import Callable
from functools import partial

from postroom.base.wire.states import CancelOutcome
from postroom.extend import CancelRequest, Erasure, Extension, SweepAction
from postroom.extensions.results.erasing import erase, find_own_row
from postroom.extensions.results.results import find_results
from postroom.extensions.results.searched_rows import SearchedRow
from postroom.extensions.results.states import FlowState

from .cancelling import cancel
from .searching import in_kept, starting_event


def erase_event(erasure: Erasure, request: CancelRequest, proceed: Callable[[], CancelOutcome]) -> CancelOutcome:
    """Cancels a waiting event that ``postroom erase`` has found. The event of an unfinished flow is only noted in
    ``erasure.kept`` and counts as erased, because ``ErasedFlows`` handles the flow."""
    own_row = find_own_row(erasure, request.queue, request.event_id)
    if own_row is None:
        return cancel(erasure.broker, request, proceed)
    if own_row.is_unfinished_flow:
        erasure.kept[request.queue].add(request.event_id)
        return CancelOutcome.CANCELLED
    return proceed()


class ErasedResults(Extension):
    """Lets ``postroom erase`` reach the table ``results``, whichever features have written to it."""

    def erase(self, erasure: Erasure) -> None:
        erase(erasure, ErasedFlows(erasure))


class ErasedFlows:
    """Implements ``results.erasing.UnfinishedFlows``."""

    def __init__(self, erasure: Erasure) -> None:
        self._erasure = erasure
        self._broker = erasure.broker

    def has_value(self, flow: SearchedRow) -> bool:
        event = starting_event(flow)
        if event is not None and self._erasure.in_event(flow.queue, event):
            return True
        return in_kept(self._erasure.value, flow)

    def release(self, flow: SearchedRow) -> bool:
        """Drops the letter of a dead flow. Any other is only cancelled, because without its checkpoints its finished
        steps would run again."""
        broker = self._broker
        if flow.row.state != FlowState.DEAD:
            delete_event = partial(broker.cancel, flow.queue, flow.event, running=False)
            cancel(broker, CancelRequest(flow.queue, flow.event), delete_event)
            return False
        swept = broker.sweep_dead_by_id(flow.queue, [flow.event], lambda _: SweepAction.DROP)
        if swept.get(SweepAction.DROP) and (results := find_results(broker, flow.queue)) is not None:
            results.forget_dead([flow.event])
        return True
