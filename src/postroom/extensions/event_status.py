"""``event_status``: where an event is, and what became of it."""

from functools import partial
from typing import Any, Literal, cast

from msgspec import structs

from postroom.base.policy.report import BlockedBy
from postroom.base.state_words import phase_for_state
from postroom.base.system.threads import refuse_on_a_loop
from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.event import Progress
from postroom.base.wire.message import may_be_id
from postroom.base.wire.response import ResponseStruct
from postroom.base.wire.retries import delayed_phase
from postroom.base.wire.states import EventState, Outcome, Phase
from postroom.extend import (
    QueueLike,
    Route,
    broker,
    current,
    current_tenant,
    find_route,
    publish_unrelayed,
    with_callers_context,
)

from .former_calls import find_call
from .locate import EventFacts, find_closure, in_outbox, locate
from .tenant_ids import refuse_without_tenant

State = Literal["delayed", "ready", "running", "waiting", "done", "dead", "unknown"]
"""The values of ``EventState`` as plain text, which is their public type. An event in hand is ready or running."""

PhaseName = Literal[
    "scheduled",
    "ready",
    "running",
    "retrying",
    "sleeping",
    "waiting",
    "succeeded",
    "dead",
    "cancelled",
    "dropped",
    "unknown",
]
"""The values of ``Phase`` that a status can have, as plain text, which is their public type."""


class JobStatus(ResponseStruct, frozen=True):
    """A job at one moment. A FastAPI endpoint can return it, and ``dict(status)`` is its JSON data.

    Attributes:
        phase: What became of the job, in the dashboard's words. Until its end, it is ``scheduled``, ``ready``,
            ``running`` or ``retrying``, and a flow can be ``sleeping`` or ``waiting``. Then it is ``succeeded``,
            ``dead``, ``cancelled`` or ``dropped``. It is ``unknown`` if nothing is found about the job.
        attempt: The number of the latest attempt, or of the next one; 1 at first.
        error: What the last attempt failed with, why the job has ended without a result, or why its result was not
            kept.
        due: In how many seconds it is due, if it is scheduled, retrying or sleeping.
        progress: What the job has reported, while it runs. A flow keeps its last report, also after its end. If it
            has reported no numbers and waits for parallel steps, it is how many of these are done.
        result: What the job has returned, as JSON data, if the queue has ``keep_results``.
        blocked_by: What keeps the job from starting: ``queue_pause``, ``key_pause``, ``queue_hold``, ``key_hold``, or
            else None.
        blocked_for: In how many seconds that hold ends.
        state: Prefer ``phase``, which says more. This is ``delayed``, ``ready``, ``running``, ``waiting``, ``done``
            if a result is kept, ``dead``, or else ``unknown``.
        outcome: Prefer ``phase``. This is ``succeeded``, ``failed``, ``cancelled`` or ``dropped``, or None if the job
            is not known to have ended.
    """

    state: State
    attempt: int = 1
    error: str = ""
    due: float | None = None
    progress: Progress | None = None
    result: Any = None
    outcome: Literal["succeeded", "failed", "cancelled", "dropped"] | None = None
    phase: PhaseName = "unknown"
    blocked_by: BlockedBy | None = None
    blocked_for: float | None = None

    def __post_init__(self) -> None:
        if self.outcome is None:
            if self.state == EventState.DONE.value:
                structs.force_setattr(self, "outcome", Outcome.SUCCEEDED.value)
            elif self.state == EventState.DEAD.value:
                structs.force_setattr(self, "outcome", Outcome.FAILED.value)
        if self.phase == Phase.UNKNOWN.value:
            structs.force_setattr(self, "phase", self._implied_phase().value)

    def _implied_phase(self) -> Phase:
        if self.outcome == Outcome.FAILED.value:
            return Phase.DEAD
        return phase_for_state(self.outcome or self.state)


def event_status(queue: QueueLike, event_id: str) -> JobStatus:
    """Returns a ``JobStatus``, which says where a job is, how far it is, and what became of it.

    Args:
        queue: A ``Queue``, its name, a job or a flow.
        event_id: The id that ``enqueue`` or ``queue_json_publish`` has returned.

    Raises:
        UnknownQueue: No queue has this name.
        BrokerError: The broker is unavailable.
        PostroomError: The id belongs to a tenant whom the caller has not named, or the call would block a running
            event loop.
    """
    refuse_on_a_loop("event_status", "aevent_status")
    return _read_status(find_route(queue), event_id)


@with_callers_context
async def aevent_status(queue: QueueLike, event_id: str) -> JobStatus:
    """Returns the status like ``event_status``, from async code."""
    return await current().workers.call_in_thread(partial(_read_status, find_route(queue), event_id))


def _read_status(route: Route[Any], event_id: str) -> JobStatus:
    queue = route.name
    if not may_be_id(queue, event_id):
        return JobStatus("unknown")
    publish_unrelayed()
    tenant = current_tenant()
    call = find_call(broker(), route, event_id, tenant)
    queue, event_id, facts = call.queue, call.event_id, call.facts
    if not facts.is_found:
        refuse_without_tenant(broker(), queue, event_id, tenant)
    if facts.outcome is Outcome.CANCELLED:
        # A replacement with the same id may be in an outbox, or may have reached the broker since it was asked.
        facts = in_outbox(queue, event_id) or locate(broker(), queue, event_id)
    result = None
    error = facts.error
    if facts.state is EventState.DONE and facts.stored is not None:
        try:
            result = parse(masked_json(facts.stored.row.body))
        except BadBody as problem:  # a newer Python has stored a result that is nested more deeply
            error = f"its result cannot be read: {problem}"
    state = cast("State", facts.state.value)
    outcome: Any = None if facts.outcome is None else facts.outcome.value
    status = JobStatus(
        state,
        attempt=facts.attempt,
        error=error,
        due=facts.due,
        progress=facts.progress,
        result=result,
        outcome=outcome,
    )
    closure = find_closure(broker(), queue, event_id, facts)
    if closure is not None:
        status = structs.replace(status, blocked_by=closure.kind, blocked_for=closure.seconds)
    if facts.state is EventState.DELAYED:
        return structs.replace(status, phase=_phase_of_delayed(facts).value)
    return status


def _phase_of_delayed(facts: EventFacts) -> Phase:
    if facts.found is None:  # Only its flow's row says that it is delayed.
        return Phase.SLEEPING
    message = facts.found.message
    return delayed_phase(message.headers, message.body)
