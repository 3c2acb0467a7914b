"""Lists flows with what they wait for, and rewinds them."""

import time
from collections.abc import Callable, Sequence
from functools import cache
from itertools import islice
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct

from postroom.base.formatting import first_line, format_progress, format_time
from postroom.base.policy.error_groups import extract_exception, failed_step, prefix_with_step
from postroom.base.system.threads import refuse_on_a_loop
from postroom.base.text.printable import safe
from postroom.base.wire.event import Progress
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.states import Phase
from postroom.base.wire.tenants import tenant_of
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.lines.closures import stored_rules
from postroom.core.history.store import store_of
from postroom.core.queues import registry
from postroom.core.queues.former_names import Address
from postroom.core.queues.queue import QueueLike
from postroom.core.queues.roles import owning_queue, role_of
from postroom.core.relay.sources import publish_unrelayed
from postroom.core.runtime import runtime
from postroom.core.runtime.tenant import current_tenant
from postroom.errors import PostroomError, did_you_mean
from postroom.extensions.flows.history import ONCE
from postroom.extensions.flows.machine import FollowUp, RewindInput, template
from postroom.extensions.flows.messages import TIMER_PREFIX, Timer
from postroom.extensions.flows.pauses import PauseTarget, inherited_targets, own_targets
from postroom.extensions.flows.record import NOTIFIED, FlowRecord, begun_in, stored_in, taken_in
from postroom.extensions.flows.signals import new_notification, signals_of
from postroom.extensions.flows.store import FlowStore, stored_progress
from postroom.extensions.results.flow_rows import FlowRows, count_by_state, require_flow_rows
from postroom.extensions.results.results import ResultRow
from postroom.extensions.results.states import FlowState
from postroom.extensions.tenant_ids import find_id, refuse_unless_found

from .abbreviations import resolve_id
from .on_behalf import publish_without_tenant
from .recorded_tenant import recorded_tenant

MAX_CANDIDATES: Final = 100
"""How many of the flows whose ids begin with a prefix are examined."""
MAX_REQUEUED: Final = 1000
"""How many dead flows of a queue are examined for whether they were requeued."""

StateName = Literal["dead", "waiting", "running", "sleeping", "done", "cancelled"]
STATES: Final[dict[FlowState, StateName]] = {
    FlowState.DEAD: "dead",
    FlowState.WAITING: "waiting",
    FlowState.RUNNING: "running",
    FlowState.SLEEPING: "sleeping",
    FlowState.DONE: "done",
    FlowState.CANCELLED: "cancelled",
}
"""The name of each state, in the order in which flows are listed."""
UNFINISHED_FLOW_STATES: Final[Sequence[StateName]] = ("dead", "waiting", "running", "sleeping")
REWINDABLE: Final[Sequence[StateName]] = ("dead", "waiting", "sleeping")

FLOW_IS_CANCELLING: Final = "cancelled, and has yet to compensate"
FLOW_IS_RESUMING: Final = "about to continue"


class Flow(Struct):
    """A flow, as ``list_flows`` returns it.

    A flow that was just restarted, rewound or cancelled is ``waiting`` or ``sleeping`` until a worker takes it, and
    has no ``step``, ``notification`` or ``until``.

    Attributes:
        queue: The name of its queue.
        id: The id that ``enqueue`` has returned.
        state: ``dead``, ``waiting``, ``running``, ``sleeping``, ``done`` or ``cancelled``. A running flow has a
            job, which is ready, is held by a worker, or waits for its next attempt.
        since: When it came into this state, in seconds since the epoch; None if it has done no step.
        step: The step that it waits for or, if it is running, the latest one.
        notification: The notification that it waits for.
        notifications: All notifications that it waits for.
        until: The end of its sleep, or the deadline of its wait.
        error: Why it is dead.
        cancelling: Whether it was cancelled, and has yet to compensate.
        turn: How often it has restarted.
        pause: Which pause keeps it from starting its next step, in words. It is empty if there is none.
        progress: What it had last reported when it came into this state.
        tenant: Its tenant, as in ``FoundJob``. If the flow has ended and has a random id, its tenant is known only
            as long as the history has the flow.
        set_aside: Why its latest notification has not ended its wait. It is empty if there was none.
    """

    queue: str
    id: str
    state: StateName
    since: float | None
    step: str = ""
    notification: str = ""
    until: float | None = None
    error: str = ""
    notifications: list[str] = []
    cancelling: bool = False
    turn: int = 0
    pause: str = ""
    progress: Progress | None = None
    tenant: str = ""
    set_aside: str = ""

    @property
    def age(self) -> float | None:
        """For how many seconds it has been in this state."""
        return None if self.since is None else time.time() - self.since


def list_flows(
    queue: QueueLike, state: StateName | Literal["succeeded"] | None = None, limit: int = 100
) -> list[Flow]:
    """Returns the flows of a queue, starting with the one that has been in its state for longest. A tenant does not
    get the flows of another.

    Args:
        queue: The flow, its ``Queue``, or the queue's name.
        state: A state of ``Flow``, or ``succeeded`` for ``done``. The default is any but ``done`` and ``cancelled``.
        limit: The most flows to return.

    Raises:
        UnknownQueue: No queue has this name.
        BrokerError: The broker is unavailable.
        PostroomError: The call would block a running event loop.
    """
    refuse_on_a_loop("list_flows", "asyncio.to_thread(list_flows, …)")
    if state == "succeeded":
        state = "done"
    if state is not None and state not in STATES.values():
        raise PostroomError(f"a flow has no state {state!r}: give one of {', '.join(STATES.values())}")
    states = UNFINISHED_FLOW_STATES if state is None else [state]
    publish_unrelayed()
    name, tenant, count = registry.find_queue(queue).name, current_tenant(), limit
    while True:
        flows = flows_by_state(runtime.broker(), name, count, states)
        oldest = sorted(flows, key=lambda flow: flow.since or 0.0)[:count]
        own = [flow for flow in oldest if tenant.may_list(flow.tenant)]
        if len(own) >= limit or len(oldest) < count:
            return own[:limit]
        count *= 4


def rewind_flow(queue: QueueLike, flow_id: str, step: str) -> None:
    """Runs a dead, waiting or sleeping flow again from a step.

    That step and all later ones lose their checkpoints and get new idempotency keys, so their effects happen again. A
    wait among them waits for a new notification.

    Args:
        queue: The flow, its ``Queue``, or the queue's name.
        flow_id: The id that the flow's ``enqueue`` has returned.
        step: The step's name, as ``postroom flows`` shows it.

    Raises:
        PostroomError: The flow is running, has ended or has no such step, or the call would block an event loop.
    """
    refuse_on_a_loop("rewind_flow", "asyncio.to_thread(rewind_flow, …)")
    broker = runtime.broker()
    route = registry.find_route(queue)
    tenant = current_tenant()
    flow_id = find_id(broker, Address.of(route), flow_id, tenant)
    refuse_unless_found(broker, route.name, flow_id, tenant)
    rewind_to_step(broker, route.name, flow_id, step)


def rewind_to_step(broker: Broker, queue: str, flow_id: str, step: str, since: float | None = None) -> None:
    """Does what ``rewind_flow`` does, on this broker. With ``since``, it refuses a flow whose ``Flow.since`` has
    changed, so that a repeated request does not repeat the steps once more."""
    store = FlowStore(queue, broker)
    refusal = f"flow {flow_id!r} of queue {queue!r} cannot be rewound"
    flow = store.load(flow_id)
    if flow is None or STATES[flow.state] not in REWINDABLE:
        state = "unknown" if flow is None else STATES[flow.state]
        raise PostroomError(f"{refusal}: it is {state}, and must be dead, waiting or sleeping")
    conflict = PostroomError(f"{refusal}: it has moved on in the meantime, so check its current state")
    if since is not None and since != flow.version:
        raise conflict
    rows = _read_checkpoints(store, flow_id, flow.record)
    step_times = {row.step: row.at for row in rows if flow.record.is_current(row.step)}
    if step not in step_times:
        raise PostroomError(
            f"{refusal}: it has no checkpoint of a step {step!r}{did_you_mean(step, list(step_times))}"
        )
    event = flow.record.event
    if event is None:  # Release 0.2 stored the event only while the flow waited.
        letter = broker.dead_letter(queue, flow_id)
        event = None if letter is None else template(letter)
    if event is None:
        raise PostroomError(
            f"{refusal} until its sleep has ended, because an earlier version of Postroom began that sleep"
        )
    steps = [name for name, step_time in step_times.items() if step_time >= step_times[step]]
    notifications = []
    for row in rows:
        if row.at >= step_times[step]:
            notification = taken_in(row)
            if notification is not None:
                notifications += [(notification.name, item) for item in (*notification.skipped, notification.item)]
    rewound_flow, action = store.apply(
        flow_id, flow, RewindInput(flow.record.lease, steps, notifications, new_id(), queue, event)
    )
    if rewound_flow is None or action is not FollowUp.ARM:
        raise conflict
    for row in rows:
        if flow.record.suspension.items and row.step == flow.record.suspension.operation:
            store.abandon(flow_id, row.step, row.source)
    store.output(flow_id).rewind(flow.record.turn, steps)
    store.arm(flow_id, rewound_flow)
    if flow.state is FlowState.DEAD:
        broker.sweep_dead_by_id(queue, [flow_id], lambda _: SweepAction.DROP)


def _read_checkpoints(store: FlowStore, flow_id: str, record: FlowRecord) -> list[ResultRow]:
    """Returns a row for each step that has begun or ended, without those for the items of parallel steps."""
    rows = store.results.read_steps(flow_id)
    checkpoints = []
    for row in rows:
        start_row = begun_in(row, record.instance)
        if start_row is not None:
            checkpoints.append(start_row)
    checkpoints += [row for row in rows if not row.item and not row.step.startswith(ONCE)]
    return checkpoints


def notify_by_whole_id(queue: str, flow_id: str, name: str, value: Any) -> None:
    """Does what ``notify_flow`` does, but at once, and whatever the caller's tenant is."""
    route = signals_of(queue)
    publish_without_tenant(route, route.content(new_notification(queue, flow_id, name, value, None)))


def count_flows(
    broker: Broker, queues: Sequence[str], states: Sequence[StateName] = UNFINISHED_FLOW_STATES
) -> dict[str, dict[StateName, int]]:
    """Returns the number of flows in these states, by queue and state, omitting queues without any. Like the
    functions below, raises Unsupported if flows cannot run on this broker."""
    stored_states = [state for state, name in STATES.items() if name in states]
    counts_by_queue = count_by_state(require_flow_rows(broker, "").table, queues, stored_states)
    named_counts = {}
    for queue, counts in counts_by_queue.items():
        if FlowState.DEAD in counts:
            requeued_count = len(_find_requeued_flows(broker, queue))
            counts[FlowState.DEAD] -= requeued_count
            counts[FlowState.RUNNING] = counts.get(FlowState.RUNNING, 0) + requeued_count
        named_counts[queue] = {name: counts[state] for state, name in STATES.items() if counts.get(state)}
    return named_counts


def flow_queue_of_signals(queue: str) -> str:
    """Returns the name of the flow's queue if this is its queue of signals, and otherwise an empty string."""
    return owning_queue(queue) if role_of(queue) is QueueRole.SIGNALS else ""


def flow_id_of_timer(queue: str, message: Message) -> str:
    """Returns the flow's id if this event is the timer that ends a flow's wait, and otherwise an empty string."""
    if not flow_queue_of_signals(queue) or not message.id.startswith(TIMER_PREFIX):
        return ""
    try:
        return msgspec.json.decode(message.body, type=Timer).flow
    except msgspec.DecodeError:
        return ""


def flows_by_state(
    broker: Broker, queue: str, limit: int, states: Sequence[StateName] = UNFINISHED_FLOW_STATES
) -> list[Flow]:
    """Returns up to ``limit`` flows for each of these states, those that entered it earliest first."""
    flow_rows = require_flow_rows(broker, queue)
    describe_pause = pause_describer(broker, queue)
    requeued_rows = _find_requeued_flows(broker, queue) if "dead" in states or "running" in states else {}
    flows = []
    for state, name in STATES.items():
        if name not in states:
            continue
        rows = dict(flow_rows.flows(state, limit + len(requeued_rows)))
        if state is FlowState.DEAD:
            rows = {flow_id: row for flow_id, row in rows.items() if flow_id not in requeued_rows}
        elif state is FlowState.RUNNING:
            rows |= requeued_rows
        for flow_id, row in islice(rows.items(), limit):
            flows.append(_flow_from_row(broker, flow_rows, queue, flow_id, row, describe_pause))
    return flows


def _find_requeued_flows(broker: Broker, queue: str) -> dict[str, ResultRow]:
    """Returns rows for the flows that run again, although they are stored as dead until a consumer takes them. Only
    the history knows that, so there are none if it cannot be read."""
    dead_rows = dict(require_flow_rows(broker, queue).flows(FlowState.DEAD, MAX_REQUEUED))
    if not dead_rows:
        return {}
    since = min(row.at for row in dead_rows.values())
    try:
        attempts = store_of(broker).find(queues=[queue], outcome="retried", since=since, limit=MAX_REQUEUED)
    except PostroomError:
        return {}
    requeued_rows = {}
    for attempt in attempts:
        row = dead_rows.get(attempt.id)
        if attempt.is_requeue and row is not None and row.at < attempt.ended:
            requeued_rows[attempt.id] = msgspec.structs.replace(row, state=FlowState.RUNNING)
    return requeued_rows


def pause_describer(broker: Broker, queue: str) -> Callable[[Message | None], str]:
    """Returns a function that finds the ``Flow.pause`` for a flow's event. It asks the broker nothing twice."""
    rules = None
    if broker.controls is not None and broker.controls.pauses(queue, 1):
        rules = stored_rules(broker.controls, queue)

    @cache
    def is_paused(target: PauseTarget) -> bool:
        return target.is_paused(broker)

    def describe(event: Message | None) -> str:
        event = event or Message("", b"null", {}, 0.0)
        targets = own_targets(queue, event, rules) + inherited_targets(queue, event)
        return next((f"{target} is paused" for target in targets if is_paused(target)), "")

    return describe


def _flow_from_row(
    broker: Broker,
    flow_rows: FlowRows,
    queue: str,
    flow_id: str,
    row: ResultRow,
    describe_pause: Callable[[Message | None], str],
) -> Flow:
    stored = stored_in(row)
    record = stored.record
    flow = Flow(
        queue,
        flow_id,
        STATES[FlowState(row.state)],
        since=row.at,
        cancelling=bool(record.cancellation),
        turn=record.turn,
        progress=stored_progress(flow_rows, flow_id, stored),
    )
    if record.event is None:
        flow.tenant = recorded_tenant(broker, queue, flow_id)
    else:
        flow.tenant = str(tenant_of(record.event.headers))
    if flow.state in ("running", "waiting", "sleeping"):
        flow.pause = describe_pause(record.event)
    if row.state == FlowState.RUNNING:
        for checkpoint in flow_rows.latest_steps(flow_id, 1, 0):
            if record.is_current(checkpoint.step):
                flow.step = checkpoint.step
    elif row.state == FlowState.DEAD:
        flow.error = record.reason
    elif not record.can_resume:
        flow.until = record.suspension.until
        if record.step.startswith(NOTIFIED):
            flow.notification = record.step.removeprefix(NOTIFIED)
            flow.notifications = list(record.suspension.notifications) or [flow.notification]
            flow.set_aside = record.suspension.set_aside
        elif row.state == FlowState.WAITING:
            flow.step = record.step
    return flow


def find_flow(broker: Broker, queue: str, prefix: str) -> Flow | None:
    """Returns the flow with this id, or the only unfinished one whose id this abbreviates. None if there is none, or
    if it has done no step. Raises PostroomError if there are several, or if the text leaves out the tenant."""
    flow_rows = require_flow_rows(broker, queue)
    row = flow_rows.one(prefix)
    if row is not None:
        return _flow_from_row(broker, flow_rows, queue, prefix, row, pause_describer(broker, queue))
    candidates = [(queue, flow_id) for flow_id in flow_rows.find_unfinished_ids(prefix, MAX_CANDIDATES)]
    key = resolve_id(broker, prefix, candidates)
    if key is None:
        return None
    return find_flow(broker, *key)


def summarize_flow(flow: Flow) -> str:
    """Describes the situation for a list of flows, with its progress, and notes if it is paused or cancelled."""
    progress = safe(format_progress(flow.progress)) if flow.progress else ""
    phrases = [safe(flow.pause), progress, describe_situation(flow)]
    if flow.cancelling:
        phrases.insert(0, FLOW_IS_CANCELLING)
    return "; ".join(filter(None, phrases))


def describe_situation(flow: Flow) -> str:
    """Describes what the flow waits for, how far it is, or why it is dead."""
    if flow.notification:
        deadline = "" if flow.until is None else f", until {format_time(flow.until, zone=True)}"
        set_aside = f"; one is set aside, because {safe(flow.set_aside)}" if flow.set_aside else ""
        return f"notification {' or '.join(map(safe, flow.notifications))}{deadline}{set_aside}"
    if flow.until is not None:
        return f"until {format_time(flow.until, zone=True)}"
    if flow.step:
        if flow.state == Phase.RUNNING.value:
            return f"after step {safe(flow.step)}"
        return f"step {safe(flow.step)}"
    if flow.state in (Phase.WAITING, Phase.SLEEPING):
        return "" if flow.pause else FLOW_IS_RESUMING
    return first_line(prefix_with_step(failed_step(flow.error), extract_exception(flow.error)))
