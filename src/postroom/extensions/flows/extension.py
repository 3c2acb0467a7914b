"""How flows attach to the core."""

from collections.abc import Callable
from functools import partial
from typing import Any

from postroom.base.signals import Drop
from postroom.base.system import time_of_day
from postroom.base.system.threads import off_the_loop
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome
from postroom.base.wire.step_key import step_key_in
from postroom.base.wire.steps import StepReport
from postroom.extend import (
    Attempt,
    CancelRequest,
    Cause,
    Ending,
    Extension,
    Handler,
    QueuePolicy,
    assignments,
    current,
    find_queue,
)
from postroom.extensions.results.outcomes import check_table
from postroom.extensions.results.output_rows import OutputPart
from postroom.extensions.results.results import DEFAULT_RETENTION, MAX_RETENTION
from postroom.extensions.results.states import ENDED, FlowState, StepState

from . import cancelling, pauses, step_handler
from .failure import FinalFailure, failure_of_burial
from .lost_result import checkpoint_of
from .machine import BuryInput, DropInput, FollowUp, is_later_start, token_of
from .signals import has_flow
from .store import FlowStore
from .timeline import final_timeline
lazy from .erasing import erase_event

_ERRORS = {Cause.EXPIRED: "Expired", Cause.ANSWERED: "Failed", Cause.ABORTED: "EventCancelled"}
"""The ``error`` of the StepFailed that a flow gets."""


class Flows(Extension):
    """The extension for the queues of a flow and of its parallel steps, and for any other event that is a step."""

    def check(self, queue: str) -> None:
        """Raises DeclarationError if the flow names a database that the application does not have."""
        using = getattr(assignments()[queue].target, "using", None)
        if using is not None and (database := current().database) is not None:
            database.inbox(queue, using)

    def policy(self, queue: str) -> QueuePolicy | None:
        """Returns the policy of a flow's queue or of its queue of parallel steps. Both handlers turn a step's last
        crash into StepFailed, and that of parallel steps converts the arguments itself."""
        return QueuePolicy(handles_last_crash=True, decodes_on_loop=not has_flow(queue))

    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Returns the handler unchanged. Raises PostroomError if there is no table for checkpoints, so that no flow
        begins."""
        check_table(queue)
        return handler

    def has_begun(self, queue: str, message: Message) -> bool:
        stored = off_the_loop(partial(FlowStore(queue).load, message.id)) if has_flow(queue) else None
        return stored is not None and not (stored.is_cancelled and is_later_start(stored, message))

    def admit(self, queue: str, message: Message) -> None:
        """Raises Drop for a step that is not needed, and Paused for one that belongs to something paused."""
        self._drop_if_unneeded(queue, message)
        pauses.check(pauses.inherited_targets(queue, message), message)

    def _drop_if_unneeded(self, queue: str, message: Message) -> None:
        """Raises Drop for the event of a step that has a result already, or whose flow has gone on without it. A
        child flow that has begun is let through, unless another of its events is a dead letter."""
        if h.STEP not in message.headers or h.RUNNER in message.headers:
            return
        key = step_key_in(message)
        parent = FlowStore(key.queue)
        if parent.wants(key):
            if message.is_repeated:
                parent.output(key.flow).void(OutputPart(key.step, key.item))
            return
        child = FlowStore(queue).load(message.id) if has_flow(queue) else None
        if child is None or (child.state is FlowState.DEAD and child.runner not in ("", token_of(message))):
            # ``on_ended`` wakes the flow, in case an earlier delivery has died before it could.
            raise Drop(f"flow {key.flow} of {key.queue} has the result of this step, or no longer waits for it")

    async def admit_async(self, queue: str, message: Message) -> None:
        is_usual = h.STEP in message.headers and not message.is_repeated
        is_usual = is_usual and not pauses.may_be_paused(pauses.inherited_targets(queue, message))
        if not is_usual or not await step_handler.is_surely_awaited(message):
            await super().admit_async(queue, message)

    def on_result(self, attempt: Attempt, result: Any) -> None:
        (message,) = attempt.messages
        if h.STEP in message.headers:
            step_handler.store_result(attempt, result, find_queue(attempt.queue).max_bytes)

    async def on_result_async(self, attempt: Attempt, result: Any) -> None:
        if not await step_handler.try_store_result(attempt, result):
            await super().on_result_async(attempt, result)

    def on_ended(self, ending: Ending) -> None:
        """Ends the event's flow, and fails the step that waits for the event. A child flow needs both."""
        queue = ending.queue
        event = ending.message
        if ending.is_by_caller:
            cancelling.fail_step(ending)
        elif ending.is_burial:
            _discard(queue, BuryInput(event, ending.reason), failure_of_burial(event.headers))
        elif ending.cause is Cause.INTERRUPTED:
            # The consumer may bury an interrupted event instead, and does so for the dashboard's "stop".
            failure = FinalFailure("Cancelled", ending.reason)
            _discard(queue, BuryInput(event, "it was stopped"), failure, ending.steps, unless_cancelled=True)
        else:
            failure = FinalFailure(_ERRORS.get(ending.cause, "Drop"), ending.reason)
            _discard(queue, DropInput(event, time_of_day.distinct_now()), failure, ending.steps)

    def cancel(self, request: CancelRequest, proceed: Callable[[], CancelOutcome]) -> CancelOutcome:
        if request.erasure is not None:
            return erase_event(request.erasure, request, proceed)
        return cancelling.cancel_event(request, proceed)


def _discard(
    queue: str,
    arrived: BuryInput | DropInput,
    failure: FinalFailure,
    report: StepReport | None = None,
    unless_cancelled: bool = False,
) -> None:
    event = arrived.event
    stored = None
    if has_flow(queue):
        store = FlowStore(queue, epoch=event.epoch)
        stored = before = store.load(event.id)
        if unless_cancelled and stored is not None and stored.record.cancellation:
            return  # the cancellation's signal resumes the flow
        # A requeue of its parent publishes a child again, which must then find that it has ended.
        retention = MAX_RETENTION if h.STEP in event.headers else DEFAULT_RETENTION
        stored, action = store.apply(event.id, stored, arrived, retention)
        if stored is not None and action is FollowUp.ARM:
            store.arm(event.id, stored)
        if action is not FollowUp.REPORT:
            return
        if stored is not None and stored.state in ENDED:
            if report is not None and before is not None and before.state not in ENDED:
                report.ending = "cancelled" if before.record.cancellation else "dropped"
                report.timeline = final_timeline(store.results, event.id, before.record)
            if stored.state is FlowState.CANCELLED:
                store.clean_up(event.id, stored)
            else:
                store.results.forget_steps(event.id)
    try:
        key = step_key_in(event)
    except ValueError:  # the header is absent or malformed, so no flow waits for this event
        return
    parent = FlowStore(key.queue, epoch=event.epoch)
    if stored is not None and stored.state is FlowState.DONE:
        parent.store_item(key, StepState.DONE, *checkpoint_of(stored.result_for_parent))
    else:
        parent.fail_item(key, failure)
