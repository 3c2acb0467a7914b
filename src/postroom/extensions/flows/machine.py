"""The state machine of a flow: a pure function from its stored state and an input to its next state and an action.

Brokers deliver events twice, late and out of order, so every event of a flow has a *token*, and only one token runs
the flow at a time. A *start* is an event that somebody has published. A *wake-up* is published by Postroom for one
suspension, and each has a token of its own. An event is *responsible* for a flow if it is its runner, or a wake-up
for its current suspension. Only such an event runs the function, and one that was ignored never becomes
responsible.

    input       no row     RUNNING           WAITING, SLEEPING     DEAD             DONE, CANCELLED
    ─────────────────────────────────────────────────────────────────────────────────────────────────
    Delivered
     responsible           RUNNING, run      RUNNING, run          RUNNING, run     report
     a start    RUNNING,   postpone; if it   arm                   WAITING, arm     report
                run        has stalled:
                           WAITING, arm
     other      ignore     ignore            arm, if it has        ignore           report
                                             suspended the flow
    Suspends               WAITING or
                           SLEEPING, arm
    Restarts               WAITING, arm
    Amends                 RUNNING, run
    Returns                DONE or
                           CANCELLED, report
    Cancel      CANCELLED  flagged; if taken flagged, arm          flagged
                (a child)  over: WAITING, arm
    Rewind                                   WAITING, arm          WAITING, arm
    Buried      report     DEAD, report      DEAD, report          DEAD, report
    Dropped     report     CANCELLED, report CANCELLED, report     CANCELLED, report

``SuspendInput``, ``RestartInput``, ``AmendInput`` and ``ReturnInput`` come from the running function, and count only
while its delivery holds the lease; otherwise the event is postponed. ``RestartInput`` ends a flow that has
compensated. ``BuryInput`` and ``DropInput`` count only for a responsible event, or without a row for a start. If the
buried event has itself ended or suspended the flow, its action is repeated. A late copy of the first start does not
resume a dead flow.

A cancellation frees the id. Its time is the *cutoff*, and a start that was published after it is *new*. A new start
takes CANCELLED to RUNNING, as another flow. Before that state, ``later_starts`` keeps it. Each further cancellation
moves the cutoff, and so cancels the new starts before it. A cancellation that is older than the flow's start is
ignored. A dropped flow frees its id too.
"""

from enum import Enum, auto
from typing import assert_never

from msgspec import Struct
from msgspec.structs import replace

from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.message import Message
from postroom.extensions.results.states import ENDED, FlowState

from .record import NOTIFIED, SUSPENDED, FlowRecord, StoredFlow, Suspension


class FollowUp(Enum):
    """What the caller does after the new state is stored."""

    RUN = auto()
    """Replay the function, or continue it."""
    ARM = auto()
    """Make sure that the flow will resume: publish a wake-up if it can do so now, and otherwise its timer."""
    REPORT = auto()
    """Pass the flow's outcome to whoever waits for it."""
    POSTPONE = auto()
    """Deliver the event again later, because it may still be needed."""
    IGNORE = auto()


class DeliveryInput(Struct, frozen=True):
    """An event has arrived. ``lease`` is new for each delivery. ``stalled``: the flow has long made no progress."""

    queue: str
    event: Message
    lease: str
    stalled: bool = False


class FunctionInput(Struct, frozen=True, kw_only=True):
    """An input from the running function, with the latest ``progress`` that it has reported."""

    progress: Progress | None = None


class SuspendInput(FunctionInput, frozen=True):
    """The function has reached a sleep, a wait or a parallel step that is not over."""

    lease: str
    suspension: Suspension


class RestartInput(FunctionInput, frozen=True):
    """The function has called ``Run.restart``. ``event`` has the new payload."""

    lease: str
    event: Message
    taken: dict[str, int]


class AmendInput(FunctionInput, frozen=True):
    """The function continues, and has deleted any leftovers and the checkpoints in ``FlowRecord.forget``. With
    ``cancelled_at``, it is about to raise EventCancelled at that operation."""

    lease: str
    cancelled_at: str = ""


class ReturnInput(FunctionInput, frozen=True):
    """The function has returned this JSON. It is None if EventCancelled has been raised in the function.
    ``note`` is what ``result_notes`` stores beside it, if anything."""

    lease: str
    result: bytes | None
    note: str = ""


class CancelInput(Struct, frozen=True):
    """Somebody has cancelled the flow at the time ``at``. ``request`` identifies the call. ``take_over`` is the lease
    of a runner that is known not to execute the function now. With ``unborn``, a flow that has not begun is cancelled
    too. ``interrupting_until`` is stored for a running flow that is not compensating yet. ``take_over`` resets it."""

    request: str
    at: float
    take_over: str | None = None
    unborn: bool = False
    interrupting_until: float = 0.0


class CancelAgainInput(Struct, frozen=True):
    """Somebody has cancelled the id of a cancelled flow at the time ``at``. That only moves the cutoff."""

    at: float


class RewindInput(Struct, frozen=True):
    """Somebody wants these steps to run again, without the notifications that they have taken. ``lease`` is that of
    the state in which they were chosen, and ``instance`` is new."""

    lease: str
    steps: list[str]
    notifications: list[tuple[str, int]]
    instance: str
    queue: str
    event: Message


class BuryInput(Struct, frozen=True):
    """An event becomes a dead letter."""

    event: Message
    reason: str


class DropInput(Struct, frozen=True):
    """An event is discarded without a result, at the time ``at``."""

    event: Message
    at: float


Input = (
    DeliveryInput
    | SuspendInput
    | RestartInput
    | AmendInput
    | ReturnInput
    | CancelInput
    | CancelAgainInput
    | RewindInput
    | BuryInput
    | DropInput
)
Transition = tuple[StoredFlow | None, FollowUp]


def transition(stored: StoredFlow | None, arrived: Input) -> Transition:
    """Returns the next state and the action. ``stored`` is None if the flow has not begun or was deleted."""
    match arrived:
        case DeliveryInput():
            return _delivered(stored, arrived)
        case SuspendInput() | RestartInput() | AmendInput() | ReturnInput():
            if stored is None or not holds(stored, arrived.lease):
                return stored, FollowUp.POSTPONE
            return _continued(stored, arrived)
        case CancelInput():
            return _cancelled(stored, arrived)
        case CancelAgainInput():
            if stored is not None and stored.is_cancelled:
                stored = _with_cutoff(stored, arrived.at)
            return stored, FollowUp.IGNORE
        case RewindInput():
            return _rewound(stored, arrived)
        case BuryInput() | DropInput():
            return _discarded(stored, arrived)
    assert_never(arrived)


def token_of(event: Message) -> str:
    """Returns what identifies an event across its redeliveries, retries and requeues."""
    return h.text(event.headers, h.RUNNER) or f"@{event.published!r}{h.text(event.headers, h.COPY)}"


def wake_up_token(record: FlowRecord, unique: str) -> str:
    return f"{record.lease}/{unique}"


def holds(stored: StoredFlow, lease: str) -> bool:
    """Returns whether the delivery with this lease still runs the flow."""
    return stored.state is FlowState.RUNNING and stored.record.lease == lease


def is_later_start(stored: StoredFlow, event: Message) -> bool:
    """Returns whether the application has enqueued this event after the flow's own start, and after the cutoff. If
    the flow is cancelled, that is a new start. A parent publishes its child again only to resume it."""
    if h.RUNNER in event.headers or h.STEP in event.headers or stored.state is FlowState.DONE:
        return False
    return event.published > max(stored.cutoff, _start_time(stored)) and token_of(event) != stored.runner


def began_after(stored: StoredFlow, moment: float) -> bool:
    """Returns whether a cancellation at this moment was meant for an earlier flow with the same id."""
    return not stored.is_cancelled and _start_time(stored) > moment


def template(event: Message) -> Message:
    """Returns the copy of an event from which wake-ups are made. It has no past failures and no runner, and unless it
    is a request no expiry, because the flow has begun."""
    obsolete = [h.RUNNER, h.COPY, h.GENERATION, h.PUT_OFF, h.LIFETIME]
    if h.REPLY_TO not in event.headers:
        obsolete.append(h.DEADLINE)
    headers = {name: value for name, value in h.for_requeue(event.headers).items() if name not in obsolete}
    return Message(event.id, event.body, headers, event.published)


def _start_time(stored: StoredFlow) -> float:
    return 0.0 if stored.record.event is None else stored.record.event.published


def _with_cutoff(stored: StoredFlow, moment: float) -> StoredFlow:
    cutoff = max(stored.cutoff, _start_time(stored), moment)
    return replace(stored, record=replace(stored.record, cutoff=cutoff))


def _ended_as_cancelled(stored: StoredFlow, runner: str) -> Transition:
    cutoff = max(stored.cutoff, _start_time(stored))
    return StoredFlow(FlowState.CANCELLED, runner, FlowRecord(cutoff=cutoff)), FollowUp.REPORT


def _is_responsible(stored: StoredFlow, event: Message) -> bool:
    token = token_of(event)
    if stored.state in SUSPENDED and token.startswith(wake_up_token(stored.record, "")):
        return True
    # Release 0.2 did not store which event a dead flow had.
    return token == stored.runner or (stored.state is FlowState.DEAD and not stored.runner)


def _delivered(stored: StoredFlow | None, arrived: DeliveryInput) -> Transition:
    event = arrived.event
    token = token_of(event)
    is_start = h.RUNNER not in event.headers
    if stored is None:
        if not is_start:
            return None, FollowUp.IGNORE
        return _begun(arrived), FollowUp.RUN
    is_new_start = stored.is_cancelled and is_later_start(stored, event)
    if is_new_start and stored.state is FlowState.CANCELLED:
        return _begun(arrived, cutoff=stored.cutoff, has_leftovers=True), FollowUp.RUN
    if stored.state in ENDED:
        return stored, FollowUp.REPORT
    record = stored.record
    if _is_responsible(stored, event):
        return _claimed(stored, arrived), FollowUp.RUN
    if is_start and token != record.previous and _is_settled(stored, event):
        return stored, FollowUp.IGNORE
    if stored.state in SUSPENDED:
        # The event that suspended the flow may have died before it armed it. It may also have been acknowledged
        # already, so it must not run the flow itself.
        needs_arming = is_start or token == record.previous or not record.lease
        return stored, FollowUp.ARM if needs_arming else FollowUp.IGNORE
    if not is_start:
        return stored, FollowUp.IGNORE
    if stored.state is FlowState.DEAD:
        is_late_copy = record.event is not None and event.published == record.event.published
        if is_late_copy:
            return stored, FollowUp.IGNORE
    elif not arrived.stalled:
        # Usually the flow was published twice. But an event that another program has published to RabbitMQ without a
        # timestamp also looks like a new start at each delivery.
        return stored, FollowUp.POSTPONE
    if record.event is None:
        return _claimed(stored, arrived), FollowUp.RUN
    resumed = record.event
    if stored.state is FlowState.DEAD and h.STEP in event.headers and not record.turn:
        # The parent may have corrected the arguments. The time still identifies the first start.
        corrected = template(event)
        if h.TYPED_FLOW in resumed.headers:
            corrected.headers[h.TYPED_FLOW] = True
        resumed = replace(corrected, published=resumed.published)
    return _suspended(replace(stored, runner=token), Suspension(), event=resumed), FollowUp.ARM


def _is_settled(stored: StoredFlow, start: Message) -> bool:
    """Returns whether a start has nothing to do for the flow that has its id: it is cancelled, or it is parked."""
    is_cancelled = bool(stored.cutoff) and start.published <= stored.cutoff and h.STEP not in start.headers
    if is_cancelled or h.COPY in start.headers:
        return True
    # A new start lets a compensation that has died try again.
    return stored.is_cancelled and is_later_start(stored, start) and stored.state is not FlowState.DEAD


def _begun(arrived: DeliveryInput, **changes: object) -> StoredFlow:
    start = template(arrived.event)
    start.headers[h.TYPED_FLOW] = True
    record = FlowRecord(arrived.queue, start, lease=arrived.lease, instance=arrived.lease)
    return StoredFlow(FlowState.RUNNING, token_of(arrived.event), replace(record, **changes))


def _claimed(stored: StoredFlow, arrived: DeliveryInput) -> StoredFlow:
    """Returns the state in which this delivery runs the flow. Its new lease keeps an earlier delivery of the same
    event from storing anything more."""
    record = replace(
        stored.record,
        queue=arrived.queue,
        event=stored.record.event or template(arrived.event),
        step="",
        lease=arrived.lease,
        previous="",
        suspension=Suspension(),
        reason="",
    )
    return StoredFlow(FlowState.RUNNING, token_of(arrived.event), record)


def _suspended(stored: StoredFlow, suspension: Suspension, **changes: object) -> StoredFlow:
    names = list(suspension.notifications)
    step = NOTIFIED + names[0] if names else suspension.operation
    previous = stored.record.previous if stored.state in SUSPENDED else stored.runner
    changes["sleep"] = suspension.sleep or stored.record.sleep
    record = replace(stored.record, step=step, previous=previous, suspension=suspension, reason="", **changes)
    if suspension.until is None or names:
        return StoredFlow(FlowState.WAITING, "", record)
    return StoredFlow(FlowState.SLEEPING, wake_up_token(record, "timer"), record)


def _continued(stored: StoredFlow, arrived: SuspendInput | RestartInput | AmendInput | ReturnInput) -> Transition:
    record = replace(stored.record, progress=arrived.progress or stored.record.progress)
    stored = replace(stored, record=record)
    if isinstance(arrived, AmendInput):
        cancelled_at = arrived.cancelled_at or record.cancelled_at
        amended = replace(record, forget=[], has_leftovers=False, cancelled_at=cancelled_at)
        return replace(stored, record=amended), FollowUp.RUN
    if isinstance(arrived, SuspendInput):
        cancelled_at = record.cancelled_at or (arrived.suspension.operation if record.cancellation else "")
        return _suspended(stored, arrived.suspension, cancelled_at=cancelled_at), FollowUp.ARM
    if isinstance(arrived, RestartInput):
        if record.cancelled_at:
            return _ended_as_cancelled(stored, stored.runner)
        discarded = [(name, item) for name, item in record.discarded if item > arrived.taken.get(name, 0)]
        changes = {"event": arrived.event, "turn": record.turn + 1, "taken": arrived.taken, "discarded": discarded}
        return _suspended(stored, Suspension(), **changes), FollowUp.ARM
    if arrived.result is None:
        return _ended_as_cancelled(stored, stored.runner)
    source = arrived.note or stored.runner
    return StoredFlow(FlowState.DONE, source, result=arrived.result), FollowUp.REPORT


def _cancelled(stored: StoredFlow | None, arrived: CancelInput) -> Transition:
    if stored is None:
        return (StoredFlow(FlowState.CANCELLED) if arrived.unborn else None), FollowUp.IGNORE
    if stored.state is FlowState.DONE or (began_after(stored, arrived.at) and not arrived.unborn):
        return stored, FollowUp.IGNORE
    stored = _with_cutoff(stored, arrived.at)
    if stored.state is FlowState.CANCELLED:
        return stored, FollowUp.IGNORE
    record = stored.record
    if not record.cancellation:
        record = replace(record, cancellation=arrived.request, cancelled_at=record.suspension.operation)
    if arrived.take_over is not None:
        record = replace(record, interrupting_until=0.0)
    elif arrived.interrupting_until and stored.state is FlowState.RUNNING and not record.cancelled_at:
        record = replace(record, interrupting_until=arrived.interrupting_until)
    stored = replace(stored, record=record)
    if stored.state in SUSPENDED:
        return stored, FollowUp.ARM
    if arrived.take_over is not None and holds(stored, arrived.take_over) and record.event is not None:
        return _suspended(stored, Suspension()), FollowUp.ARM
    return stored, FollowUp.IGNORE


def _rewound(stored: StoredFlow | None, arrived: RewindInput) -> Transition:
    if stored is None or stored.state not in (*SUSPENDED, FlowState.DEAD) or stored.record.lease != arrived.lease:
        return stored, FollowUp.IGNORE
    forget = list(dict.fromkeys(stored.record.forget + arrived.steps))
    changes = {"queue": arrived.queue, "event": arrived.event, "instance": arrived.instance, "forget": forget}
    discarded = list(dict.fromkeys(stored.record.discarded + arrived.notifications))
    return _suspended(stored, Suspension(), discarded=discarded, **changes), FollowUp.ARM


def _discarded(stored: StoredFlow | None, arrived: BuryInput | DropInput) -> Transition:
    if stored is None:
        return None, FollowUp.IGNORE if h.RUNNER in arrived.event.headers else FollowUp.REPORT
    token = token_of(arrived.event)
    # The executor may have died after it stored the flow's state, and no redelivery will now do what was left.
    if isinstance(arrived, BuryInput) and stored.state in ENDED and token == stored.runner:
        return stored, FollowUp.REPORT
    if isinstance(arrived, BuryInput) and stored.state in SUSPENDED and token == stored.record.previous:
        return stored, FollowUp.ARM
    if stored.state in ENDED or not _is_responsible(stored, arrived.event):
        return stored, FollowUp.IGNORE
    if isinstance(arrived, DropInput):
        return _ended_as_cancelled(stored if stored.is_cancelled else _with_cutoff(stored, arrived.at), token)
    record = replace(stored.record, step="", suspension=Suspension(), reason=arrived.reason)
    return StoredFlow(FlowState.DEAD, token, record), FollowUp.REPORT
