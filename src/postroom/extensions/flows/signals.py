"""Notifications, timeouts and cancellations: how they are sent to a flow, and the handler that stores them."""

import time
from contextlib import closing
from functools import partial
from typing import Any, Final
lazy import asyncio

import msgspec

from postroom.base.signals import Bury, Retry
from postroom.base.system import time_of_day
from postroom.base.wire.codec import to_json
from postroom.base.wire.flow_queues import QueueRole, signals_queue
from postroom.base.wire.message import Headers, Message, check_id
from postroom.base.wire.reply import WrongReply
from postroom.base.wire.states import CancelOutcome
from postroom.base.wire.tenants import tenant_of, whole_id
from postroom.errors import BrokerError, OutboxError, PostroomError, UnknownQueue, WrongPayload, did_you_mean
from postroom.extend import (
    CancelMode,
    PublishOptions,
    QueueLike,
    Route,
    asend,
    current,
    current_tenant,
    find_assignment,
    find_queue,
    find_route,
    joins_at_call,
    names_of_flow,
    refuse_async,
    relayed_sources,
    role_of,
    send,
    tenants_message_of,
)
from postroom.extensions.results.states import ENDED, FlowState, StepState
from postroom.extensions.tenant_ids import check_tenant, former_flow_id, needs_check, refuse_unless_waiting

from .fingerprint import details_in
from .functions import as_json
from .later_starts import find_new_start
from .machine import CancelAgainInput, CancelInput, FollowUp, began_after, is_later_start
from .messages import FlowCancellation, FlowNotification, Signal, Timeout, Timer, message_for
from .notification_values import note_for
from .record import NOTIFIED, FlowRecord, StoredFlow
from .running_steps import interrupt_items
from .store import FlowStore, seconds_until

MAX_NAME_LENGTH: Final = 128

NOTIFICATION_RETENTION: Final = 365 * 86400.0
"""Seconds for which a notification is kept if its flow has not started."""
OUTBOX_INTERVAL: Final = 2.0
"""Seconds after which a timer checks again whether older notifications still wait in an outbox."""
REPEAT_DELAY: Final = 60.0
"""Seconds after which a cancellation is repeated."""
INTERRUPT_TIMEOUT: Final = 10.0
"""Seconds after which a cancelled flow compensates although its interruption has not been confirmed."""
INTERRUPT_CHECKS: Final = 5
"""How often the handler checks whether an interrupted flow has stopped, before it retries the signal."""
INTERRUPT_CHECK_INTERVAL: Final = 0.1  # seconds

_STUB_ADVICE: Final = "if another service runs it, declare a stub with @flow(remote=True)"


def notify_flow(
    queue: QueueLike,
    flow_id: str,
    name: str,
    value: Any = None,
    *,
    notification_id: str | None = None,
    outbox: bool = True,
    using: str | None = None,
    connection: Any = None,
) -> None:
    """Notifies a flow, so that its ``Run.wait_for(name)`` returns ``value``. The notification may arrive before the
    flow waits. If the flow has ended, it is ignored.

    It joins the open transaction. ``outbox``, ``using`` and ``connection`` are those of ``Job.with_options``, and the
    errors those of ``Job.enqueue``.

    Args:
        queue: The flow or its stub, its ``Queue``, or the queue's name.
        flow_id: The id that ``enqueue`` has returned.
        name: The name of the notification: 1 to 128 printable characters.
        value: Any value that a job's argument can be. For an instance of your own class, the wait needs a ``type``.
        notification_id: Of several notifications with the same name and id, the flow gets only the first. After
            ``Run.restart``, it remembers the 100 newest of those that it has taken.

    Raises:
        UnknownQueue: The queue has no flow.
        PostroomError: The id belongs to a tenant whom the caller has not named.
    """
    refuse_async("notify_flow", "anotify_flow", connection)
    route = signals_of(queue)
    notification = new_notification(queue, flow_id, name, value, notification_id)
    options = PublishOptions(outbox=outbox, using=using, connection=connection)
    send(route, [_message_of(queue, notification, options)], options)


@joins_at_call
async def anotify_flow(
    queue: QueueLike,
    flow_id: str,
    name: str,
    value: Any = None,
    *,
    notification_id: str | None = None,
    outbox: bool = True,
    connection: Any = None,
) -> None:
    """Works like ``notify_flow``, from async code. It takes the connections of ``aenqueue``."""
    route = signals_of(queue)
    notification = new_notification(queue, flow_id, name, value, notification_id)
    options = PublishOptions(outbox=outbox, connection=connection)
    tenant = current_tenant()
    if needs_check(find_queue(queue).name, whole_id(flow_id, tenant), tenant):
        message = await asyncio.to_thread(_message_of, queue, notification, options)
    else:
        message = _message_of(queue, notification, options)
    await asend(route, [message], options)


def _message_of(queue: QueueLike, notification: FlowNotification, options: PublishOptions) -> Message:
    """Returns the message for the flow of the caller's tenant. It blocks if the id ``needs_check``."""
    route = signals_of(queue)
    name = find_queue(queue).name
    tenant = current_tenant()
    flow_id = whole_id(notification.flow, tenant)
    refusal = None
    if needs_check(name, flow_id, tenant):
        try:
            check_tenant(name, flow_id, tenant)
        except PostroomError as error:
            refusal = error

    def payload_for(headers: Headers) -> FlowNotification:
        final_id = whole_id(notification.flow, tenant_of(headers))
        check_id(name, final_id)
        return msgspec.structs.replace(notification, flow=final_id)

    message = tenants_message_of(route, payload_for, options, refusal)
    message.published = time_of_day.distinct_now()  # The time tells which of the flows with this id is meant.
    return message


def new_notification(
    queue: QueueLike, flow_id: str, name: str, value: Any, notification_id: str | None
) -> FlowNotification:
    """Returns the payload of a notification. Raises WrongPayload, and PostroomError for an invalid id or name."""
    if not isinstance(flow_id, str):
        raise WrongPayload(f"the id of a flow is the text that enqueue has returned, and this is {flow_id!r:.80}")
    check_id(find_queue(queue).name, flow_id)
    if notification_id is not None:
        check_id(find_queue(queue).name, notification_id)
    check_name(name)
    try:
        data = as_json(value)
        note = note_for(value)
    except WrongReply as error:
        raise WrongPayload(f"the value of notification {name!r} must be JSON: {error}") from error
    return FlowNotification(flow_id, name, data, notification_id or "", note)


def check_name(name: str) -> None:
    """Raises PostroomError if this cannot be the name of a notification."""
    if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME_LENGTH or not name.isprintable():
        raise PostroomError(
            f"a notification's name has 1 to {MAX_NAME_LENGTH} printable characters, not {name!r:.130}"
        )


def has_flow(queue: str) -> bool:
    """Returns whether this process has declared a flow for the queue."""
    return role_of(queue) is QueueRole.FLOW


def signals_of(queue: QueueLike) -> Route[Any]:
    """Returns the queue of a flow's signals. Raises UnknownQueue."""
    name = queue if isinstance(queue, str) else find_queue(queue).name
    if find_assignment(name) is None and name not in current().registry.queues:
        flows = list(filter(has_flow, current().registry.queues))
        raise UnknownQueue(f"no flow {name!r} is declared{did_you_mean(name, flows, '')} ({_STUB_ADVICE})")
    if not has_flow(name):
        raise UnknownQueue(f"queue {name!r} has no flow: declare its function with @flow ({_STUB_ADVICE})")
    return find_route(signals_queue(name))


# In the handler of the queue of signals


def receive(queue: str, event: Message, signal: Signal) -> None:
    """Carries out a signal for a flow of this queue: stores a notification, cancels the flow, or handles the timer or
    the timeout of a wait. It is idempotent."""
    names = [queue]
    if isinstance(signal, FlowNotification) and len(all_names := names_of_flow(queue)) > 1:
        # A flow that has not begun may be waiting under any of its names.
        names = [name for name in all_names if _has_begun(name, signal.flow)] or all_names
    for name in names:
        _receive(name, event, signal)


def _has_begun(queue: str, flow: str) -> bool:
    stored = FlowStore(queue).load(flow)
    return stored is not None and not stored.is_cancelled


def _receive(queue: str, event: Message, signal: Signal) -> None:
    store = FlowStore(queue, epoch=event.epoch)
    flow = signal.flow
    stored = store.load(flow)
    if isinstance(signal, FlowNotification):
        if stored is None:
            flow = store.call(partial(_flow_meant_by, store, flow, event))
            stored = None if flow == signal.flow else store.load(flow)
        notification = msgspec.structs.replace(signal, flow=flow)
        _store_notification(store, stored, notification, signal.event_id or event.id, event.published)
    elif isinstance(signal, FlowCancellation):
        if stored is None and (former_id := store.call(partial(former_flow_id, store.broker, queue, flow))):
            signal = msgspec.structs.replace(signal, flow=former_id)  # The caller could not look it up in time.
            stored = store.load(former_id)
        _receive_cancellation(store, stored, signal, event)
    elif stored is not None and stored.state is FlowState.WAITING and stored.record.lease == signal.lease:
        suspension = stored.record.suspension
        if suspension.until is None:
            return  # the flow was rewound
        if isinstance(signal, Timer):
            delay = seconds_until(suspension.until)
            if not delay and _waits_in_outbox(store, suspension.until):
                delay = OUTBOX_INTERVAL
            if delay:
                store.set_timer(flow, stored.record, delay)
            else:  # the timeout queues up behind the flow's notifications
                store.publish(store.signals, lambda: [message_for(Timeout(flow, signal.lease))])
            return
        if not store.is_notified(flow, stored.record):
            deadline = msgspec.json.encode(suspension.until)
            store.results.change_step(flow, suspension.operation, StepState.STARTED, StepState.FAILED, deadline)
        store.wake_if_ready(flow)


def _flow_meant_by(store: FlowStore, flow: str, notification: Message) -> str:
    """Returns the id of the flow for a notification whose own id has not begun. It differs if release 0.11 has
    published one of the two. Raises Bury if the id belongs to a tenant whom the caller has not named."""
    tenant = tenant_of(notification.headers)
    flow_id = whole_id(flow, tenant)
    if flow_id != flow:
        return flow if store.load(flow_id) is None else flow_id
    try:
        refuse_unless_waiting(store.broker, store.queue, flow, tenant)
    except BrokerError:
        raise
    except PostroomError as error:
        raise Bury(f"it is for no flow, because {error}") from None
    return former_flow_id(store.broker, store.queue, flow) or flow


def _store_notification(
    store: FlowStore, stored: StoredFlow | None, notification: FlowNotification, source: str, sent: float
) -> None:
    """Stores a notification after the others of its name, and wakes the flow if it is ready. Nothing is stored if it
    comes too late, or the flow has a notification of this name with the id ``source``."""
    if stored is not None and _is_too_late(stored, sent):
        return
    check_name(notification.name)
    flow = notification.flow
    step = NOTIFIED + notification.name
    body = to_json(notification.value)
    noted = f"{source}\n{notification.note}" if notification.note else source
    taken = 0 if stored is None else stored.record.taken.get(notification.name, 0)
    while True:
        last, is_duplicate = store.results.last_item(flow, step, source)
        item = max(last, taken) + 1
        if is_duplicate or store.results.add(
            flow, step, item, StepState.DONE, noted, body, NOTIFICATION_RETENTION, at=sent
        ):
            break  # otherwise a concurrent notification has taken this number
    latest = store.wake_if_ready(flow)
    # It may have ended meanwhile, and have deleted its rows already.
    if latest is not None and latest.state is FlowState.DONE:
        store.results.forget_named_steps(flow, [step])
    elif latest is not None and latest.state is FlowState.CANCELLED and _is_too_late(latest, sent):
        store.forget_cancelled(flow, latest.version, latest.cutoff)


def _is_too_late(stored: StoredFlow, sent: float) -> bool:
    """Returns whether a notification was sent to a flow that has ended. One that was sent after a cancellation may be
    for the next flow with this id, which deletes those that are older than its start."""
    if stored.state is FlowState.CANCELLED:
        return sent <= stored.cutoff
    return stored.state is FlowState.DONE or (bool(stored.cutoff) and began_after(stored, sent))


def _waits_in_outbox(store: FlowStore, deadline: float) -> bool:
    """Returns whether a signal that was committed before the deadline has not reached the broker yet."""
    for source in relayed_sources():
        try:
            if source.used:
                with closing(source.open()) as database:
                    if any(
                        backlog.queue == store.signals and backlog.since <= deadline for backlog in database.waiting()
                    ):
                        return True
        except OutboxError:
            continue  # an outbox that cannot be read must not hold up every timeout
    return False


def _receive_cancellation(
    store: FlowStore, stored: StoredFlow | None, signal: FlowCancellation, event: Message
) -> None:
    if stored is None and signal.repeat:  # A transaction has cancelled the event in the broker.
        store.leave_tombstone(signal.flow)
        stored = store.load(signal.flow)
    if stored is not None and not signal.child and began_after(stored, event.published):
        return  # the id was published again after the cancellation
    stored = cancel(store, signal, event, stored)
    if stored is not None and stored.state is FlowState.CANCELLED:
        store.start_next(signal.flow, stored)  # The broker's own cancellation may have deleted a later start.
    elif stored is not None and stored.is_cancelled and signal.repeat:
        repeated = message_for(FlowCancellation(signal.flow), ordered=False)
        repeated.published = event.published  # It must not cancel a later flow.
        store.publish(store.signals, lambda: [repeated], REPEAT_DELAY)


def cancel(
    store: FlowStore, signal: FlowCancellation, event: Message, stored: StoredFlow | None
) -> StoredFlow | None:
    """Marks a flow as cancelled, and makes it run once more so that it can compensate. It is idempotent. Returns the
    new state, or None if the flow has not begun.

    A function that is executing notices the mark at its next checkpoint. With ``signal.running``, it is interrupted,
    and Retry is raised until it has ended.
    """
    flow = signal.flow
    take_over = None
    if stored is not None and stored.state is FlowState.RUNNING:
        if not is_executing(store, flow):
            take_over = stored.record.lease
        elif signal.running and not stored.record.cancelled_at:
            # The mark comes first, so that the interruption is not mistaken for the dashboard's "stop".
            until = current().clock() + INTERRUPT_TIMEOUT
            stored, _ = store.apply(flow, stored, CancelInput(event.id, event.published, interrupting_until=until))
            # While its consumer was asked, the flow may have noticed the mark and begun to compensate.
            if stored is not None and stored.record.interrupting_until == until:
                store.call(lambda: store.broker.cancel_in_hand(store.queue, flow, CancelMode.ANY))
                if _keeps_running(store, flow):
                    raise Retry("the flow compensates when its interrupted step has ended", after=1)
                stored = store.load(flow)
                take_over = None if stored is None else stored.record.lease
    stored, action = store.apply(flow, stored, CancelInput(event.id, event.published, take_over, unborn=signal.child))
    if stored is None or not stored.is_cancelled:
        return stored
    if signal.running:
        _interrupt_parallel_step(store, flow, stored)
    if action is FollowUp.ARM:
        store.arm(flow, stored)
    elif stored.state is FlowState.RUNNING and stored.record.event is None:
        store.make_due(flow)  # release 0.2 has left it waiting for a retry
    return stored


def _interrupt_parallel_step(store: FlowStore, flow: str, stored: StoredFlow) -> None:
    """Interrupts the functions and jobs for which a cancelled flow waits. Its child flows get signals instead."""
    step = _awaited_parallel_step(store, flow, stored.record)
    if step and stored.record.cancelled_at in ("", step):
        queues = [queue for queue in current().registry.assignments if not has_flow(queue)]
        interrupt_items(store, flow, step, queues)


def _awaited_parallel_step(store: FlowStore, flow: str, record: FlowRecord) -> str:
    """Returns the name of the parallel step for which a flow waits, or an empty string. If the flow has lingered for
    it, only the checkpoints tell."""
    if record.suspension.operation:
        return record.suspension.operation if record.suspension.items else ""
    latest = next(iter(store.results.latest_steps(flow, limit=1, max_bytes=0)), None)
    if latest is None or not details_in(latest.source).seed:
        return ""
    if latest.state == StepState.FAILED:  # It is abandoned.
        return latest.step
    return "" if store.is_complete(flow, latest.step, msgspec.json.decode(latest.body, type=int)) else latest.step


def _keeps_running(store: FlowStore, flow: str) -> bool:
    """Returns whether a flow that has been interrupted is still running after a moment."""
    for _ in range(INTERRUPT_CHECKS):
        held = store.call(lambda: store.broker.look_in_hand(store.queue, flow))
        if held is None or not held.running:
            return False
        time.sleep(INTERRUPT_CHECK_INTERVAL)
    return True


def is_executing(store: FlowStore, flow: str) -> bool:
    """Returns whether a consumer executes the flow, or may do so: it holds the flow's event and does not answer."""
    held = store.call(lambda: store.broker.look_in_hand(store.queue, flow))
    return store.call(lambda: store.broker.shows_in_hand(store.queue, flow)) if held is None else held.running


def cancel_now(store: FlowStore, flow: str, running: bool, stored: StoredFlow) -> CancelOutcome:
    """Cancels a flow that has begun, for ``cancel_event``. The outcome is ``DEFERRED`` if the
    flow is executing and is not interrupted: it may be in its last step, and then ends normally."""
    # A flow that is cancelled but has not noticed it yet can still be interrupted.
    escalates = running and stored.state is FlowState.RUNNING and not stored.record.cancelled_at
    if stored.is_cancelled and not escalates:
        return _cancel_again(store, flow, running, stored)
    if stored.state in (FlowState.DONE, FlowState.DEAD):
        return CancelOutcome.TOO_LATE
    goes_on = stored.state is FlowState.RUNNING and not running and is_executing(store, flow)
    # The signal comes first, so that a worker completes the cancellation if this process dies. It also does the
    # interrupting, which must not happen twice.
    event, after = send_cancellation(store, FlowCancellation(flow, running=running), stored)
    if after is None or after.state in ENDED:
        is_cancelled = after is not None and after.state is FlowState.CANCELLED
        return CancelOutcome.CANCELLED if is_cancelled else CancelOutcome.TOO_LATE
    suspension = after.record.suspension
    if suspension.items and after.record.cancelled_at == suspension.operation:
        store.abandon(flow, suspension.operation)
    if after.record.cancellation != event.id and not escalates:
        return CancelOutcome.TOO_LATE
    has_resumed = after.state is FlowState.RUNNING and after.record.lease != stored.record.lease
    return CancelOutcome.DEFERRED if goes_on or has_resumed else CancelOutcome.CANCELLED


def send_cancellation(
    store: FlowStore, signal: FlowCancellation, stored: StoredFlow
) -> tuple[Message, StoredFlow | None]:
    """Publishes a cancellation, and marks the flow at once, because it could end before the signal arrives. Returns
    the signal's event and the new state."""
    event = message_for(signal)
    if (start := stored.record.event) is not None:
        event.published = max(event.published, start.published)  # The clock of its publisher may be ahead.
    store.publish(store.signals, lambda: [event])
    after, _ = store.apply(signal.flow, stored, CancelInput(event.id, event.published))
    return event, after


def _cancel_again(store: FlowStore, flow: str, running: bool, cancelled: StoredFlow) -> CancelOutcome:
    """Cancels the starts that were to follow a cancelled flow, and leaves its compensation alone."""
    broker = store.broker
    start = find_new_start(broker, store.results, flow, cancelled)
    moment = max(time_of_day.distinct_now(), 0.0 if start is None else start.message.published)
    after, _ = store.apply(flow, cancelled, CancelAgainInput(moment))
    if after is not None and not after.is_cancelled:  # The new flow has begun meanwhile.
        return cancel_now(store, flow, running, after)
    if start is None:
        return CancelOutcome.TOO_LATE if broker.shows_events else CancelOutcome.MARKED
    broker.cancel_delayed(
        store.queue, flow, lambda event: is_later_start(cancelled, event) and event.published <= moment
    )
    return CancelOutcome.CANCELLED
