"""One flow: its steps, and where its event is."""

import time
from typing import Final, Literal

import msgspec
from msgspec import Struct, structs

from postroom.brokers.base import Broker, EventState
from postroom.extensions.flows.failure import Failure
from postroom.extensions.flows.record import NOTIFIED
from postroom.extensions.results.results import Items, Results, Row, results_of
from postroom.extensions.results.states import StepState
from postroom.printable import safe
from postroom.wire import headers as h
from postroom.wire.event import Progress

from .flows import Flow, find
from .formatting import clipped, first_line, moment, progress, span

MAX_STEPS: Final = 500
"""Steps of a flow that are shown: those that came last."""
PREVIEW_LENGTH: Final = 300
"""Characters of a result."""


class Step(Struct, frozen=True):
    """A step of a flow. ``at``: when it has ended, or begun. ``done``: how many of its ``items`` have ended, if they
    run in parallel. ``until``: the end of a pause, or of a wait. ``result``: the beginning of what it returned, as
    JSON. ``error`` and ``traceback``: of the first item that has failed."""

    name: str
    state: Literal["done", "failed", "begun"]
    at: float
    done: int | None = None
    items: int | None = None
    until: float | None = None
    result: str = ""
    error: str = ""
    traceback: str = ""

    @property
    def fraction(self) -> float | None:
        """The fraction of this step's items that are done; None unless the step is still running."""
        return self.done / self.items if self.state == "begun" and self.items and self.done is not None else None


class FlowEvent(Struct, frozen=True):
    """The event of a flow. ``due``: in how many seconds, if it is delayed. ``error`` and ``traceback``: of its last
    attempt, or why it is dead. ``progress``: what its worker says, if that runs."""

    state: Literal["running", "in hand", "ready", "delayed", "dead"]
    due: float = 0.0
    error: str = ""
    traceback: str = ""
    progress: Progress | None = None


class Details(Struct, frozen=True):
    """A flow with its steps. ``event``: None if it is done, sleeps or waits, or if its event is not found."""

    flow: Flow
    steps: list[Step]
    event: FlowEvent | None


def look(broker: Broker, queue: str, beginning: str) -> Details | None:
    """Returns the details of a flow, even of one that has done no step. ``beginning`` is as for ``find``. For a dead
    or running flow on RabbitMQ, this scans all delayed events and dead letters."""
    flow = find(broker, queue, beginning)
    if flow is not None and flow.state not in ("dead", "running"):
        return Details(flow, _steps(broker, flow), None)
    event = _event(broker, queue, beginning if flow is None else flow.id)
    if event is not None:  # it knows better: the flow may not have begun, or somebody has requeued it just now
        flow = flow or Flow(queue, beginning, "running", None)
        flow.state = "dead" if event.state == "dead" else "running"
    return None if flow is None else Details(flow, _steps(broker, flow), event)


def _steps(broker: Broker, flow: Flow) -> list[Step]:
    """Returns the latest steps of an unfinished flow: finished ones in order of completion, then running ones."""
    stored = results_of(broker, flow.queue)
    items: dict[str, list[Items]] = {}
    for some in stored.items_by_state(flow.id):
        items.setdefault(some.step, []).append(some)
    # A wait that was ended by a notification is shown as that.
    rows = [
        row
        for row in stored.latest_steps(flow.id, MAX_STEPS, PREVIEW_LENGTH)
        if row.source or row.state != StepState.DONE or not row.step.startswith("wait_for ")
    ]
    found = [
        _parallel(stored, flow, row, items.pop(row.step, []))
        if row.source and (row.state in (StepState.RESERVED, StepState.STARTED) or row.step in items)
        else _step(row)
        for row in rows
    ]
    for name, its in items.items():
        latest, number = max(each.latest for each in its), sum(each.number for each in its)
        if name.startswith(NOTIFIED):
            shown = f"notification {name.removeprefix(NOTIFIED)}" + (f", {number} times" if number > 1 else "")
            found.append(Step(shown, "done", latest, result=_beginning(stored.one(flow.id, name, its[0].first))))
        else:  # it has failed: those of its items that are done stay
            found.append(Step(name, "failed" if flow.state == "dead" else "begun", latest, number))
    return sorted(found, key=lambda step: (step.state == "begun", step.at))


def _step(row: Row) -> Step:
    if row.state == StepState.DONE:
        return Step(row.step, "done", row.at, result=_beginning(row))
    if row.state == StepState.CANCELLED:
        return Step(row.step, "failed", row.at, error="EventCancelled")
    if row.state == StepState.FAILED and row.source:
        return _failed(Step(row.step, "failed", row.at), row)
    until = msgspec.json.decode(row.body, type=float | None)
    if row.state == StepState.FAILED:
        return Step(row.step, "failed", row.at, until=until, error="TimeoutError")
    if until is None or until > time.time() or row.step.startswith("wait_for "):
        return Step(row.step, "begun", row.at, until=until)
    return Step(row.step, "done", until)


def _parallel(stored: Results, flow: Flow, row: Row, items: list[Items]) -> Step:
    count = msgspec.json.decode(row.body)
    done = sum(each.number for each in items)
    failed = next((each for each in items if each.state == StepState.FAILED), None)
    latest = max((each.latest for each in items), default=row.at)
    step = Step(row.step, "begun", row.at, done, count if isinstance(count, int) else None)
    if row.state == StepState.FAILED:  # the flow was cancelled
        return _failed(structs.replace(step, state="failed"), row)
    if row.state == StepState.RESERVED and flow.state == "dead":  # its failed items will run again
        return structs.replace(step, state="failed", at=latest)
    if done == count:
        step = structs.replace(step, state="done" if failed is None else "failed", at=latest)
    first = None if failed is None else stored.one(flow.id, row.step, failed.first)
    return step if first is None else _failed(step, first)


def _beginning(row: Row | None) -> str:
    """Returns the first characters of a step's result."""
    return "" if row is None else clipped(row.body.decode(errors="replace"), PREVIEW_LENGTH)


def _failed(step: Step, row: Row) -> Step:
    failure = msgspec.json.decode(row.body, type=Failure)
    return structs.replace(step, error=failure.summary, traceback=failure.traceback)


def _event(broker: Broker, queue: str, event: str) -> FlowEvent | None:
    held = broker.look_in_hand(queue, event)
    if held is not None:
        return FlowEvent("running" if held.running else "in hand", error=held.error, progress=held.progress)
    found = broker.find(queue, event)
    if found is None:
        return None
    error = h.text(found.headers, h.REASON if found.state is EventState.DEAD else h.LAST_ERROR)
    return FlowEvent(found.state.value, found.due, error, h.text(found.headers, h.TRACEBACK))


def where(event: FlowEvent) -> str:
    """Describes where a flow's event is, or why it is dead."""
    error = first_line(event.error)
    match event.state:
        case "dead":
            return error
        case "running":
            return f"its worker runs: {progress(event.progress)}" if event.progress else "its worker runs"
        case "delayed":
            return f"next attempt in {span(event.due)}, after {error}" if error else f"due in {span(event.due)}"
        case "ready":
            return "it waits for a worker"
    return "a consumer has it"


def outcome(step: Step) -> str:
    """Describes a step's result, progress or error."""
    said = [safe(step.result)]
    if step.done is not None:
        said.append(f"{step.done:,} done" if step.items is None else f"{step.done:,} of {step.items:,}")
    if step.until is not None and step.state == "begun":
        said.append(f"until {moment(step.until)}")
    if step.error:
        said.append(f"failed: {first_line(step.error)}")
    return ", ".join(filter(None, said))
