"""One flow: its steps, and where its event is."""

import re
import time
from collections.abc import Sequence
from heapq import nlargest
from typing import Final

from msgspec import Struct, structs

from postroom.base.formatting import (
    first_line,
    format_duration,
    format_precise_duration,
    format_progress,
    format_time,
)
from postroom.base.policy.error_groups import extract_exception, prefix_with_step
from postroom.base.state_words import word
from postroom.base.text.printable import safe
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState, Outcome
from postroom.base.wire.steps import RecordedStep
from postroom.base.wire.tenants import tenant_of
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.core.history.attempt import deciding
from postroom.core.history.store import store_of
from postroom.errors import BrokerError
from postroom.extensions.flows.record import FlowRecord, stored_in
from postroom.extensions.flows.timeline import MAX_PARTS, MAX_STEPS, UNTAKEN, failed_steps, timeline
from postroom.extensions.results.flow_rows import require_flow_rows
from postroom.extensions.results.outcomes import stored_outcome
from postroom.extensions.results.states import ENDED
from postroom.extensions.tenant_ids import refuse_without_tenant

from .calls import DisplayedCall, describe_call
from .flows import (
    REWINDABLE,
    STATES,
    UNFINISHED_FLOW_STATES,
    Flow,
    StateName,
    describe_situation,
    find_flow,
    pause_describer,
)
from .hits import finished_hit
from .item_times import ItemTime, read_item_times

CLOCK_TOLERANCE: Final = 1.0
"""Seconds by which the time of a flow's end may be later than the record of its last attempt."""
MAX_SLOWEST: Final = 5
"""How many of the slowest items of a parallel step are listed."""

FLOW_IS_EXECUTING: Final = "it runs"
NOT_RECORDED: Final = (
    "The history does not have its steps. They appear a few seconds after the end, unless the history is turned "
    "off, has a gap or does not reach back that far."
)
DROPPED_WITH_LETTER: Final = "Its steps were deleted when its dead letter was dropped."


class FlowStep(RecordedStep, frozen=True, array_like=False, omit_defaults=False):
    """A row of a flow's timeline, as commands and pages show it.

    Attributes:
        timing: When an item has run, if the history says so.
        slowest: The slowest items of a parallel step, the slowest first.
        timed: Among how many items these are the slowest.
        is_set_aside: Whether this is a notification whose value does not fit the flow's wait.
    """

    parts: tuple[FlowStep, ...] = ()
    timing: ItemTime | None = None
    slowest: tuple[FlowStep, ...] = ()
    timed: int = 0
    is_set_aside: bool = False

    @property
    def untaken_notification(self) -> str:
        """The name of a notification that has its own row, because no wait has taken it. Empty for a step."""
        if not self.name.startswith(UNTAKEN):
            return ""
        return re.sub(r", \d+ times\Z", "", self.name.removeprefix(UNTAKEN))

    @property
    def verdict(self) -> str:
        """How it stands, in a word or two."""
        if self.is_set_aside:
            return "set aside"
        return "not taken" if self.untaken_notification else word(self.state)

    @property
    def listed_parts(self) -> list[FlowStep]:
        """Its ``parts``, followed by those of its slowest items that they lack."""
        return [*self.parts, *(part for part in self.slowest if part not in self.parts)]

    @property
    def slowest_summary(self) -> str:
        """Names the slowest item of a parallel step or, if no run time is known, the one that has ended last."""
        if any(part.state == "begun" for part in self.parts):  # The slowest may be one of these.
            return ""
        if self.slowest and (timing := self.slowest[0].timing):
            scope = "" if self.timed == self.items else f" of {self.timed:,} with a known time"
            return f"slowest{scope}: {self._name_item(self.slowest[0])}, {format_precise_duration(timing.seconds)}"
        if self.state == "done" and len(self.parts) > 1:
            return f"last to end: {self._name_item(max(self.parts, key=lambda part: part.at))}"
        return ""

    def _name_item(self, item: FlowStep) -> str:
        """Returns an item's name, with its number if other items call the same function."""
        if item.item_id and sum(part.name == item.name for part in self.parts) > 1:
            return f"{safe(item.name)} (item {item.item_id.removeprefix(self.item_id)})"
        return safe(item.name)

    @property
    def fraction(self) -> float | None:
        """The fraction of this step's items that are done; None unless the step is still running."""
        if self.state != "begun" or not self.items or self.done is None:
            return None
        return self.done / self.items

    @property
    def outcome(self) -> str:
        """Its result, progress or error, in words."""
        phrases = []
        if self.notification:
            phrases.append(f"notification {safe(self.notification)}")
        phrases.append(safe(self.result))
        if self.done is not None:
            if self.items is None:
                phrases.append(f"{self.done:,} ended")
            else:
                phrases.append(f"{self.done:,} of {self.items:,}")
        if self.until is not None and self.state == "begun":
            phrases.append(f"until {format_time(self.until, zone=True)}")
        if self.error or self.failed or self.state == "failed":
            phrases.append(self._describe_failure())
        if self.state == "cancelled":
            phrases.append("cancelled")
        if self.name.startswith("patched "):
            phrases.append("takes the new code")
        return ", ".join(filter(None, phrases))

    def _describe_failure(self) -> str:
        text = "failed"
        if self.failed:
            text = f"{self.failed:,} failed"
        if self.error:
            text += f": {first_line(self.error)}"
        return text


class FlowEvent(Struct, frozen=True):
    """The event that runs a flow, or its dead letter.

    Attributes:
        due: In how many seconds it is due, if it is delayed.
        error: What its last attempt failed with, or why it is dead.
        progress: What the flow has reported, if it is running.
        step: The step that has failed.
    """

    state: EventState
    due: float = 0.0
    error: str = ""
    traceback: str = ""
    progress: Progress | None = None
    name: str = ""
    step: str = ""
    tenant: str = ""

    @property
    def where(self) -> str:
        """Where it is, or why it is dead, in words."""
        error = first_line(prefix_with_step(self.step, self.error))
        match self.state:
            case EventState.DEAD:
                return error
            case EventState.RUNNING:
                return f"it runs: {format_progress(self.progress)}" if self.progress else FLOW_IS_EXECUTING
            case EventState.DELAYED:
                if error:
                    return f"next attempt in {format_duration(self.due)}, after {error}"
                return f"due in {format_duration(self.due)}"
            case EventState.READY:
                return "it waits for a worker"
        return "a worker has it"


class FlowDetails(Struct, frozen=True):
    """A flow with its steps.

    Attributes:
        event: Its event. None if the flow has ended, sleeps or waits, or if the event is not found.
        published: When it was enqueued, if that is known.
        gap: A sentence for the user that explains why an ended flow shows no steps. It is empty otherwise.
        body: Its payload. After its end, only the history may have that.
        fields: The single arguments that the history has kept.
        result: What it has returned, as long as that is kept.
        details_advice: For an ended flow, a clause that says how to have its arguments kept.
        is_dropped: Whether the flow or its dead letter was dropped. Its stored state is then ``cancelled``.
    """

    flow: Flow
    steps: list[FlowStep]
    event: FlowEvent | None
    published: float | None = None
    gap: str = ""
    body: bytes | None = None
    fields: dict[str, str] = {}
    result: bytes | None = None
    details_advice: str = ""
    is_dropped: bool = False

    @property
    def verdict(self) -> str:
        """The word for the flow's state."""
        return word(Outcome.DROPPED if self.is_dropped else self.flow.state)

    def describe_call(self, *, with_payload: bool) -> DisplayedCall:
        return describe_call(self.flow.queue, "", self.body, with_payload=with_payload, fields=self.fields)

    @property
    def situation(self) -> str:
        """Where the flow's event is or, if it has none, what the flow waits for, in words."""
        if self.event is None or (self.flow.pause and self.event.state is EventState.READY):
            return describe_situation(self.flow)
        return self.event.where

    @property
    def progress(self) -> Progress | None:
        """The flow's last progress, unless ``situation`` has a later one."""
        is_live = self.event is not None and self.event.state is EventState.RUNNING and self.event.progress
        return None if is_live else self.flow.progress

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
        # After a restart, the names of steps end in "@" and the number of the turn.
        has_restarted = self.flow.turn or any(step.name.rpartition("@")[2].isdecimal() for step in self.steps)
        return not has_restarted and len(self.steps) < MAX_STEPS


def inspect_flow(broker: Broker, queue: str, prefix: str) -> FlowDetails | None:
    """Returns the details of a flow, even of one that has done no step. ``prefix`` is as for ``find_flow``. For a
    dead or running flow on RabbitMQ, this scans all delayed events and dead letters."""
    flow = find_flow(broker, queue, prefix)
    if flow is None:
        event = _find_event(broker, queue, prefix, is_dead=False)
        if event is None:
            details = _inspect_ended_flow(broker, queue, prefix, flow=None)
            if details is None:
                refuse_without_tenant(broker, queue, prefix)
            return details
        flow = Flow(queue, prefix, state="running", since=None, tenant=event.tenant)
    elif flow.state not in UNFINISHED_FLOW_STATES:
        details = _inspect_ended_flow(broker, queue, flow.id, flow)
        return details and structs.replace(details, result=_read_result(broker, flow))
    elif flow.state in ("dead", "running"):
        event = _find_event(broker, queue, flow.id, is_dead=flow.state == "dead")
    else:
        event = None
    if event is not None:  # The event is more recent: the flow may not have begun, or was requeued just now.
        flow.state = "dead" if event.state is EventState.DEAD else "running"
        if flow.state == "running" and not flow.pause:
            flow.pause = pause_describer(broker, queue)(None)
    steps = _read_steps(broker, flow, event)
    row = require_flow_rows(broker, queue).one(flow.id)
    if row is not None and row.state in ENDED:  # It has ended meanwhile, which deletes its steps and its payload.
        return inspect_flow(broker, queue, flow.id)
    start_event = None if row is None else stored_in(row).record.event
    if start_event is None:
        return FlowDetails(flow, steps, event)
    return FlowDetails(flow, steps, event, published=start_event.published, body=start_event.body)


def _read_result(broker: Broker, flow: Flow) -> bytes | None:
    stored = stored_outcome(broker, flow.queue, flow.id)
    if stored is None or stored.outcome is not Outcome.SUCCEEDED or stored.error:
        return None
    return stored.row.body


def _read_steps(broker: Broker, flow: Flow, event: FlowEvent | None) -> list[FlowStep]:
    """Returns the timeline of an unfinished flow. A step that will run again has no stored failure, so its error is
    taken from the flow's event."""
    flow_rows = require_flow_rows(broker, flow.queue)
    row = flow_rows.one(flow.id)
    record = FlowRecord() if row is None else stored_in(row).record
    recorded_steps = timeline(flow_rows, flow.id, record, is_dead=flow.state == "dead")
    steps = _to_flow_steps(broker, flow.id, recorded_steps)
    if flow.set_aside:
        steps = [
            structs.replace(step, is_set_aside=step.untaken_notification in flow.notifications) for step in steps
        ]
    if event is not None and event.step:
        _add_failure(steps, flow, event)
    return steps


def _add_failure(steps: list[FlowStep], flow: Flow, event: FlowEvent) -> None:
    """Adds the failure that the flow's event reports to ``steps``, unless they show it already."""
    error = extract_exception(event.error, event.step)

    # A parallel step may count failed items without having stored their error.
    for index, step in enumerate(steps):
        if step.failed and not step.error:
            steps[index] = structs.replace(step, error=error)
            return

    # A dead flow has stored the failure if it has compensated and then raised the failure again.
    if flow.state == "dead" and event.step in failed_steps(steps):
        return

    # Otherwise the failure gets a row of its own. Its time is not stored, so the latest known time is used.
    known_times = [flow.since or time.time()]
    known_times.extend(step.at for step in steps)
    steps.append(FlowStep(name=event.step, state="failed", at=max(known_times), error=error, checkpoint=False))


def _to_flow_steps(broker: Broker, flow_id: str, steps: Sequence[RecordedStep]) -> list[FlowStep]:
    has_items = any(step.item_id and step.done for step in steps)
    times = read_item_times(broker, flow_id) if has_items else {}
    return [_with_slowest(_to_flow_step(step, times), times) for step in steps]


def _to_flow_step(step: RecordedStep, times: dict[str, ItemTime]) -> FlowStep:
    fields = structs.asdict(step)
    fields["parts"] = tuple(_to_flow_step(part, times) for part in step.parts)
    timing = times.get(step.item_id) if step.state in ("done", "failed") else None
    return FlowStep(**fields, timing=timing)


def _with_slowest(step: FlowStep, times: dict[str, ItemTime]) -> FlowStep:
    """Adds the slowest items to a parallel step. A large step has no rows for those that have succeeded."""
    if not step.item_id or step.items is None or step.items < 2:
        return step
    parts = {part.item_id: part for part in step.parts if part.timing is not None}
    if step.items > MAX_PARTS:
        for item_id, timing in times.items():
            if item_id.startswith(step.item_id) and item_id not in parts:
                parts[item_id] = FlowStep(
                    name=f"item {item_id.removeprefix(step.item_id)}",
                    state="failed" if timing.has_failed else "done",
                    at=timing.ended,
                    checkpoint=False,
                    item_id=item_id,
                    timing=timing,
                )
    slowest = nlargest(MAX_SLOWEST, parts.values(), key=lambda part: times[part.item_id].seconds)
    return structs.replace(step, slowest=tuple(slowest), timed=len(parts))


def _inspect_ended_flow(broker: Broker, queue: str, flow_id: str, flow: Flow | None) -> FlowDetails | None:
    """Returns the details of an ended flow from the history. ``flow`` is None if its own row has expired."""
    since = 0.0
    if flow is not None:  # An earlier flow may have had this id.
        since = (flow.since or 0.0) - CLOCK_TOLERANCE
    store = store_of(broker)
    advice = store.explain_missing_details()
    try:
        attempts = store.find(id=flow_id, queues=[queue], since=since)
    except BrokerError as error:
        if flow is None:
            raise
        gap = f"Its steps could not be read from the history: {error}"
        return FlowDetails(flow, steps=[], event=None, gap=gap, details_advice=advice)
    latest = deciding(attempts)
    if latest is not None and latest.is_letter_drop:
        flow = flow or Flow(queue, flow_id, "cancelled", since=latest.ended, tenant=str(latest.tenant))
        call = finished_hit(next((attempt for attempt in attempts if attempt.payload or attempt.fields), latest))
        return FlowDetails(
            flow,
            steps=[],
            event=None,
            published=latest.published,
            gap=DROPPED_WITH_LETTER,
            body=call.body,
            fields=call.fields,
            details_advice=advice,
            is_dropped=True,
        )
    final_attempt = next((attempt for attempt in attempts if attempt.ending), None)
    if final_attempt is None:
        if flow is None:
            return None
        return FlowDetails(flow, steps=[], event=None, gap=NOT_RECORDED, details_advice=advice)
    if flow is None:
        state: StateName = "done" if final_attempt.ending == "done" else "cancelled"
        flow = Flow(queue, flow_id, state, since=final_attempt.ended, tenant=str(final_attempt.tenant))
    no_steps_reason = "" if final_attempt.timeline else "It has run no step, or its steps were erased."
    return FlowDetails(
        flow,
        steps=_to_flow_steps(broker, flow_id, final_attempt.timeline),
        event=None,
        published=final_attempt.published,
        gap=no_steps_reason,
        body=final_attempt.payload,
        fields=finished_hit(final_attempt).fields,
        details_advice=advice,
        is_dropped=final_attempt.ending == "dropped",
    )


def _find_event(broker: Broker, queue: str, flow_id: str, *, is_dead: bool) -> FlowEvent | None:
    report = broker.look_in_hand(queue, flow_id)
    if report is not None:
        state = EventState.RUNNING if report.running else EventState.IN_HAND
        return FlowEvent(state, error=report.error, progress=report.progress, tenant=report.tenant)
    event = broker.find(queue, flow_id)
    if is_dead and event is not None and event.state is EventState.DELAYED:
        # This is the timer of a sleep that was cancelled or rewound.
        letter = broker.dead_letter(queue, flow_id)
        event = None if letter is None else InspectedEvent(EventState.DEAD, letter)
    if event is None:
        return None
    headers = event.message.headers
    error_header = h.REASON if event.state is EventState.DEAD else h.LAST_ERROR
    return FlowEvent(
        event.state,
        due=event.due,
        error=h.text(headers, error_header),
        traceback=h.text(headers, h.TRACEBACK),
        name=h.name_of(headers),
        step=h.step_of(headers),
        tenant=str(tenant_of(headers)),
    )


def flow_start_events(
    broker: Broker, queue: str, limit: int, states: Sequence[StateName]
) -> dict[str, Message | None]:
    """Returns the event that has started each of the flows that ``flows_by_state`` returns, by the flow's id."""
    flow_rows = require_flow_rows(broker, queue)
    events = {}
    for state, name in STATES.items():
        if name in states:
            for flow_id, row in flow_rows.flows(state, limit):
                events[flow_id] = stored_in(row).record.event
    return events
