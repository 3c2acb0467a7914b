"""One flow: its steps, and where its event is."""

import re
from collections.abc import Sequence
from typing import Final, Literal

import msgspec
from msgspec import Struct, structs

from postroom.base.formatting import clipped, first_line, moment, progress, span
from postroom.base.text.printable import safe
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Found
from postroom.core.runtime.runtime import current
from postroom.extensions.flows.failure import Failure
from postroom.extensions.flows.fingerprint import source_in
from postroom.extensions.flows.record import NOTIFIED, Record, stored_in, taken_in
from postroom.extensions.results.results import Items, Results, Row, results_of
from postroom.extensions.results.states import StepState

from .flows import REWINDABLE, STATES, UNFINISHED_FLOW_STATES, Flow, StateName, find_flow, what

MAX_STEPS: Final = 500
"""Steps of a flow that are shown: those that came last."""
PREVIEW_LENGTH: Final = 300
"""Characters of a result."""

_UNNAMED: Final = re.compile(r"(partial|each)(#\d+)?(@\d+)?")
"""Matches the names that the steps of a ``partial`` get."""


class FlowStep(Struct, frozen=True):
    """A step of a flow. ``at``: when it has ended, or begun. ``done``: how many of its ``items`` have ended, if they
    run in parallel, and ``failed``: how many of those have failed. ``until``: the end of a pause, or of a wait.
    ``result``: the beginning of what it returned, as JSON. ``error`` and ``traceback``: of the first item that has
    failed. ``function``: the one that a ``partial`` wraps. ``notification``: the one that has ended a wait.
    ``checkpoint``: whether it has one, so that the flow can be rewound to it."""

    name: str
    state: Literal["done", "failed", "begun", "cancelled"]
    at: float
    done: int | None = None
    items: int | None = None
    until: float | None = None
    result: str = ""
    error: str = ""
    traceback: str = ""
    failed: int = 0
    function: str = ""
    notification: str = ""
    checkpoint: bool = True

    @property
    def fraction(self) -> float | None:
        """The fraction of this step's items that are done; None unless the step is still running."""
        return self.done / self.items if self.state == "begun" and self.items and self.done is not None else None

    @property
    def outcome(self) -> str:
        """Its result, progress or error, in words."""
        said = [f"notification {safe(self.notification)}" if self.notification else "", safe(self.result)]
        if self.done is not None:
            said.append(f"{self.done:,} done" if self.items is None else f"{self.done:,} of {self.items:,}")
        if self.until is not None and self.state == "begun":
            said.append(f"until {moment(self.until)}")
        if self.error or self.failed:
            failed = f"{self.failed:,} failed" if self.failed else "failed"
            said.append(f"{failed}: {first_line(self.error)}" if self.error else failed)
        if self.state == "cancelled":
            said.append("cancelled")
        if self.name.startswith("patched "):
            said.append("takes the new code")
        return ", ".join(filter(None, said))


class FlowEvent(Struct, frozen=True):
    """The event of a flow. ``due``: in how many seconds, if it is delayed. ``error`` and ``traceback``: of its last
    attempt, or why it is dead. ``progress``: what its worker says, if that runs. ``step``: the failed one."""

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
        error = first_line(self.error)
        match self.state:
            case EventState.DEAD:
                return error
            case EventState.RUNNING:
                return f"its worker runs: {progress(self.progress)}" if self.progress else "its worker runs"
            case EventState.DELAYED:
                return f"next attempt in {span(self.due)}, after {error}" if error else f"due in {span(self.due)}"
            case EventState.READY:
                return "it waits for a worker"
        return "a consumer has it"


class FlowDetails(Struct, frozen=True):
    """A flow with its steps. ``event``: None if it is done, sleeps or waits, or if its event is not found."""

    flow: Flow
    steps: list[FlowStep]
    event: FlowEvent | None

    @property
    def situation(self) -> str:
        """Where the flow's event is or, if it has none, what the flow waits for, in words."""
        return self.event.where if self.event else what(self.flow)

    @property
    def checkpoints(self) -> list[FlowStep]:
        """The steps to which the flow can be rewound now."""
        return [step for step in self.steps if step.checkpoint and self.flow.state in REWINDABLE]

    @property
    def has_all_steps(self) -> bool:
        """Whether ``steps`` begins with the flow's first step."""
        return not self.flow.turn and len(self.steps) < MAX_STEPS


def inspect_flow(broker: Broker, queue: str, beginning: str) -> FlowDetails | None:
    """Returns the details of a flow, even of one that has done no step. ``beginning`` is as for ``find_flow``. For a
    dead or running flow on RabbitMQ, this scans all delayed events and dead letters."""
    flow = find_flow(broker, queue, beginning)
    if flow is not None and flow.state not in ("dead", "running"):
        return FlowDetails(flow, _steps(broker, flow), None)
    event = _event(broker, queue, beginning if flow is None else flow.id, flow is not None and flow.state == "dead")
    if event is not None:  # it knows better: the flow may not have begun, or somebody has requeued it just now
        flow = flow or Flow(queue, beginning, "running", None)
        flow.state = "dead" if event.state is EventState.DEAD else "running"
    return None if flow is None else FlowDetails(flow, _steps(broker, flow), event)


def _steps(broker: Broker, flow: Flow) -> list[FlowStep]:
    """Returns the latest steps of an unfinished flow: finished ones in order of completion, then running ones."""
    stored = results_of(broker, flow.queue)
    own = stored.one(flow.id)
    record = Record() if own is None else stored_in(own).record
    items: dict[str, list[Items]] = {}
    for some in stored.items_by_state(flow.id):
        items.setdefault(some.step, []).append(some)
    found, used = [], [*record.taken.items(), *record.discarded]
    for row in stored.latest_steps(flow.id, MAX_STEPS, PREVIEW_LENGTH):
        if not record.is_current(row.step):
            continue
        if row.state == StepState.DONE and row.step.startswith("wait_for "):
            whole = row if len(row.body) < PREVIEW_LENGTH else stored.one(flow.id, row.step)
            if whole is None or (taken := taken_in(whole)) is None:
                continue  # release ad953c2 has not stored which notification it was
            used.append((taken.name, taken.item))
            notification = stored.one(flow.id, NOTIFIED + taken.name, taken.item)
            ended = max(row.at, notification.at if notification else 0.0)
            step = FlowStep(row.step, "done", ended, result=_beginning(notification), notification=taken.name)
        elif row.source and (row.state in (StepState.RESERVED, StepState.STARTED) or row.step in items):
            step = _parallel(stored, flow, row, items.pop(row.step, []))
        else:
            step = _step(row)
        if row.step == record.cancelled_at:
            step = structs.replace(step, state="cancelled", at=row.at, until=None, error="", traceback="")
        if _UNNAMED.fullmatch(row.step) and ":" in (location := source_in(row.source).location):
            step = structs.replace(step, function=location)
        found.append(step)
    for name, its in items.items():
        latest, number = max(each.latest for each in its), sum(each.number for each in its)
        if name.startswith(NOTIFIED):
            # Only those that no wait has taken yet are shown by themselves.
            first = max([its[0].first, *(item + 1 for each, item in used if NOTIFIED + each == name)])
            if (number := number - (first - its[0].first)) > 0:
                shown = f"notification {name.removeprefix(NOTIFIED)}" + (f", {number} times" if number > 1 else "")
                value = _beginning(stored.one(flow.id, name, first))
                found.append(FlowStep(shown, "done", latest, result=value, checkpoint=False))
        elif record.is_current(name):  # release ad953c2 has deleted the checkpoint of a failed step
            found.append(
                FlowStep(name, "failed" if flow.state == "dead" else "begun", latest, number, checkpoint=False)
            )
    return sorted(found, key=lambda step: (step.state == "begun", step.at))


def _step(row: Row) -> FlowStep:
    if row.state == StepState.DONE:
        return FlowStep(row.step, "done", row.at, result=_beginning(row) if row.source else "")
    if row.state == StepState.CANCELLED:
        return FlowStep(row.step, "cancelled", row.at)
    if row.state == StepState.FAILED and row.source:
        return _failed(FlowStep(row.step, "failed", row.at), row)
    until = msgspec.json.decode(row.body, type=float | None)
    if row.state == StepState.FAILED:
        return FlowStep(row.step, "failed", until or row.at, until=until, error="TimeoutError")
    if until is None or until > current().clock() or row.step.startswith("wait_for "):
        return FlowStep(row.step, "begun", row.at, until=until)
    return FlowStep(row.step, "done", until)


def _parallel(stored: Results, flow: Flow, row: Row, items: list[Items]) -> FlowStep:
    body = msgspec.json.decode(row.body)
    count, done = body if isinstance(body, int) else None, sum(each.number for each in items)
    failed = next((each for each in items if each.state == StepState.FAILED), None)
    latest = max((each.latest for each in items), default=row.at)
    step = FlowStep(row.step, "begun", row.at, done, count, failed=0 if failed is None else failed.number)
    if row.state == StepState.FAILED:  # it was given up
        return structs.replace(step, state="cancelled")
    if row.state == StepState.RESERVED and flow.state == "dead" and count is not None:
        # The failed items were deleted, so that they run again after a requeue.
        return structs.replace(step, state="failed", at=latest, done=count, failed=count - done)
    if done == count:
        step = structs.replace(step, state="done" if failed is None else "failed", at=latest)
    first = None if failed is None else stored.one(flow.id, row.step, failed.first)
    return step if first is None else _failed(step, first)


def _beginning(row: Row | None) -> str:
    """Returns the first characters of a step's result."""
    return "" if row is None else clipped(row.body.decode(errors="replace"), PREVIEW_LENGTH)


def _failed(step: FlowStep, row: Row) -> FlowStep:
    failure = msgspec.json.decode(row.body, type=Failure)
    return structs.replace(step, error=failure.summary, traceback=failure.traceback)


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
        found = None if letter is None else Found(EventState.DEAD, letter.headers)
    if found is None:
        return None
    error = h.text(found.headers, h.REASON if found.state is EventState.DEAD else h.LAST_ERROR)
    name, step = h.name_of(found.headers), h.step_of(found.headers)
    return FlowEvent(found.state, found.due, error, h.text(found.headers, h.TRACEBACK), name=name, step=step)


def flow_start_event(broker: Broker, flow: Flow) -> Message | None:
    """Returns the event that has started a flow. Returns None if the flow has ended, or has done no step."""
    row = results_of(broker, flow.queue).one(flow.id) if flow.state in UNFINISHED_FLOW_STATES else None
    return None if row is None else _event_in(row)


def flow_start_events(
    broker: Broker, queue: str, most: int, states: Sequence[StateName]
) -> dict[str, Message | None]:
    """Returns the event that has started each of the flows that ``flows_by_state`` returns, by the flow's id."""
    stored = results_of(broker, queue)
    chosen = [state for state, name in STATES.items() if name in states]
    return {flow: _event_in(row) for state in chosen for flow, row in stored.flows(state, most)}


def _event_in(row: Row) -> Message | None:
    return stored_in(row).record.event
