"""One flow: its steps, and where its event is."""

import time
from collections.abc import Sequence
from typing import Final

from msgspec import Struct, structs

from postroom.base.formatting import first_line, format_duration, format_progress, format_time
from postroom.base.policy.error_groups import extract_exception, prefix_with_step
from postroom.base.text.printable import safe
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState
from postroom.base.wire.steps import RecordedStep
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.core.history.store import store_of
from postroom.errors import BrokerError
from postroom.extensions.flows.record import FlowRecord, stored_in
from postroom.extensions.flows.timeline import MAX_STEPS, failed_steps, timeline
from postroom.extensions.results.flow_rows import require_flow_rows
from postroom.extensions.results.results import ResultRow

from .flows import REWINDABLE, STATES, UNFINISHED_FLOW_STATES, Flow, StateName, describe_situation, find_flow

CLOCK_TOLERANCE: Final = 1.0
"""Seconds by which the time of a flow's end may be later than the record of its last attempt."""

_NOT_RECORDED: Final = (
    "The history does not have its steps. They appear a few seconds after the end, unless the history is turned "
    "off, has a gap or does not reach back that far."
)


class FlowStep(RecordedStep, frozen=True, array_like=False, omit_defaults=False):
    """A row of a flow's timeline, as commands and pages show it."""

    parts: "tuple[FlowStep, ...]" = ()

    @property
    def fraction(self) -> float | None:
        """The fraction of this step's items that are done; None unless the step is still running."""
        return self.done / self.items if self.state == "begun" and self.items and self.done is not None else None

    @property
    def outcome(self) -> str:
        """Its result, progress or error, in words."""
        said = [f"notification {safe(self.notification)}" if self.notification else "", safe(self.result)]
        if self.done is not None:
            said.append(f"{self.done:,} ended" if self.items is None else f"{self.done:,} of {self.items:,}")
        if self.until is not None and self.state == "begun":
            said.append(f"until {format_time(self.until, zone=True)}")
        if self.error or self.failed or self.state == "failed":
            failed = f"{self.failed:,} failed" if self.failed else "failed"
            said.append(f"{failed}: {first_line(self.error)}" if self.error else failed)
        if self.state == "cancelled":
            said.append("cancelled")
        if self.name.startswith("patched "):
            said.append("takes the new code")
        return ", ".join(filter(None, said))


class FlowEvent(Struct, frozen=True):
    """The event of a flow. ``due``: in how many seconds, if it is delayed. ``error`` and ``traceback``: of its last
    attempt, or why it is dead. ``format_progress``: what its handler says, if that runs. ``step``: the failed one."""

    state: EventState
    due: float = 0.0
    error: str = ""
    traceback: str = ""
    progress: Progress | None = None
    name: str = ""
    step: str = ""

    @property
    def where(self) -> str:
        """Where it is, or why it is dead, in words."""
        error = first_line(prefix_with_step(self.step, self.error))
        match self.state:
            case EventState.DEAD:
                return error
            case EventState.RUNNING:
                return f"it runs: {format_progress(self.progress)}" if self.progress else "it runs"
            case EventState.DELAYED:
                return (
                    f"next attempt in {format_duration(self.due)}, after {error}"
                    if error
                    else f"due in {format_duration(self.due)}"
                )
            case EventState.READY:
                return "it waits for a worker"
        return "a worker has it"


class FlowDetails(Struct, frozen=True):
    """A flow with its steps. ``event``: None if it is done, sleeps or waits, or if its event is not found. A flow
    that has ended has the time when it was ``published``, or a ``gap`` that says why it has no steps."""

    flow: Flow
    steps: list[FlowStep]
    event: FlowEvent | None
    published: float | None = None
    gap: str = ""

    @property
    def situation(self) -> str:
        """Where the flow's event is or, if it has none, what the flow waits for, in words."""
        return self.event.where if self.event else describe_situation(self.flow)

    @property
    def checkpoints(self) -> list[FlowStep]:
        """The steps to which the flow can be rewound now."""
        return [step for step in self.steps if step.checkpoint and self.flow.state in REWINDABLE]

    @property
    def failed_steps(self) -> list[str]:
        """The distinct names of the steps that have failed. A wait that has timed out is no failure."""
        return failed_steps(self.steps)

    @property
    def has_all_steps(self) -> bool:
        """Whether ``steps`` begins with the flow's first step."""
        has_restarted = self.flow.turn or any(step.name.rpartition("@")[2].isdecimal() for step in self.steps)
        return not has_restarted and len(self.steps) < MAX_STEPS


def inspect_flow(broker: Broker, queue: str, beginning: str) -> FlowDetails | None:
    """Returns the details of a flow, even of one that has done no step. ``beginning`` is as for ``find_flow``. For a
    dead or running flow on RabbitMQ, this scans all delayed events and dead letters."""
    flow = find_flow(broker, queue, beginning)
    if flow is not None and flow.state not in UNFINISHED_FLOW_STATES:
        return _ended(broker, queue, flow.id, flow)
    if flow is not None and flow.state not in ("dead", "running"):
        return FlowDetails(flow, _steps(broker, flow, None), None)
    event = _event(broker, queue, beginning if flow is None else flow.id, flow is not None and flow.state == "dead")
    if event is not None:  # it knows better: the flow may not have begun, or somebody has requeued it just now
        flow = flow or Flow(queue, beginning, "running", None)
        flow.state = "dead" if event.state is EventState.DEAD else "running"
    if flow is None:
        return _ended(broker, queue, beginning, None)
    return FlowDetails(flow, _steps(broker, flow, event), event)


def _steps(broker: Broker, flow: Flow, event: FlowEvent | None) -> list[FlowStep]:
    """Returns the timeline of an unfinished flow. A step that will run again has no stored failure, so its error is
    taken from the flow's event."""
    stored = require_flow_rows(broker, flow.queue)
    own = stored.one(flow.id)
    record = FlowRecord() if own is None else stored_in(own).record
    steps = list(map(_shown, timeline(stored, flow.id, record, flow.state == "dead")))
    if event is None or not event.step:
        return steps
    error = extract_exception(event.error, event.step)
    for index, step in enumerate(steps):
        if step.failed and not step.error:
            steps[index] = structs.replace(step, error=error)
            return steps
    if flow.state == "dead" and event.step in FlowDetails(flow, steps, event).failed_steps:
        return steps  # the flow has compensated, and then raised the failure again
    at = max([flow.since or time.time(), *(step.at for step in steps)])
    return [*steps, FlowStep(event.step, "failed", at, error=error, checkpoint=False)]


def _shown(step: RecordedStep) -> FlowStep:
    return FlowStep(**structs.asdict(step) | {"parts": tuple(map(_shown, step.parts))})


def _ended(broker: Broker, queue: str, flow_id: str, flow: Flow | None) -> FlowDetails | None:
    """Returns the details of an ended flow from the history. ``flow`` is None if its own row has expired."""
    since = (flow.since or 0.0) - CLOCK_TOLERANCE if flow else 0.0  # an earlier flow may have had this id
    try:
        attempts = store_of(broker).find(id=flow_id, queues=[queue], since=since)
    except BrokerError as error:
        if flow is None:
            raise
        return FlowDetails(flow, [], None, gap=f"Its steps could not be read from the history: {error}")
    last = next((each for each in attempts if each.ending), None)
    if last is None:
        return None if flow is None else FlowDetails(flow, [], None, gap=_NOT_RECORDED)
    flow = flow or Flow(queue, flow_id, "done" if last.ending == "done" else "cancelled", last.ended)
    gap = "" if last.timeline else "It has run no step, or its steps were erased."
    return FlowDetails(flow, list(map(_shown, last.timeline)), None, last.published, gap)


def _event(broker: Broker, queue: str, event: str, is_dead: bool) -> FlowEvent | None:
    held = broker.look_in_hand(queue, event)
    if held is not None:
        return FlowEvent(
            EventState.RUNNING if held.running else EventState.IN_HAND, error=held.error, progress=held.progress
        )
    found = broker.find(queue, event)
    if is_dead and found is not None and found.state is EventState.DELAYED:
        # This is the timer of a sleep that was cancelled or rewound.
        letter = broker.dead_letter(queue, event)
        found = None if letter is None else InspectedEvent(EventState.DEAD, letter)
    if found is None:
        return None
    headers = found.message.headers
    error = h.text(headers, h.REASON if found.state is EventState.DEAD else h.LAST_ERROR)
    name, step = h.name_of(headers), h.step_of(headers)
    return FlowEvent(found.state, found.due, error, h.text(headers, h.TRACEBACK), name=name, step=step)


def flow_start_event(broker: Broker, flow: Flow) -> Message | None:
    """Returns the event that has started a flow. Returns None if the flow has ended, or has done no step."""
    row = require_flow_rows(broker, flow.queue).one(flow.id) if flow.state in UNFINISHED_FLOW_STATES else None
    return None if row is None else _event_in(row)


def flow_start_events(
    broker: Broker, queue: str, most: int, states: Sequence[StateName]
) -> dict[str, Message | None]:
    """Returns the event that has started each of the flows that ``flows_by_state`` returns, by the flow's id."""
    stored = require_flow_rows(broker, queue)
    chosen = [state for state, name in STATES.items() if name in states]
    return {flow: _event_in(row) for state in chosen for flow, row in stored.flows(state, most)}


def _event_in(row: ResultRow) -> Message | None:
    return stored_in(row).record.event
