"""The flows that have not ended, and for what they wait."""

import time
from collections.abc import Sequence
from typing import Final, Literal

import msgspec
from msgspec import Struct

from postroom.brokers.base import Broker
from postroom.errors import PostroomError
from postroom.extensions.flows.waiting import NOTIFIED, Waiting
from postroom.extensions.results import results
from postroom.extensions.results.results import Results, Row, results_of
from postroom.extensions.results.states import FlowState
from postroom.printable import safe
from postroom.queues import registry
from postroom.queues.queue import STEPS_SUFFIX

from .formatting import first_line, moment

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
NOT_ENDED: Final[Sequence[StateName]] = ("dead", "waiting", "running", "sleeping")


class Flow(Struct):
    """A flow. If it is ``running``, it has an event, which is ready, in hand, or waits for its next attempt.

    ``since``: when it came into this state, in seconds since the epoch; None if it has done no step. ``step``: the
    step that it waits for or, if it is running, the latest one. ``notification``: the notification that it waits for.
    ``until``: the end of its pause. ``error``: why it is dead."""

    queue: str
    id: str
    state: StateName
    since: float | None
    step: str = ""
    notification: str = ""
    until: float | None = None
    error: str = ""

    @property
    def age(self) -> float | None:
        """For how many seconds it has been in this state."""
        return None if self.since is None else time.time() - self.since


def counts(
    broker: Broker, queues: Sequence[str], states: Sequence[StateName] = NOT_ENDED
) -> dict[str, dict[StateName, int]]:
    """Counts the flows of these queues in these states, omitting queues without any. Like the functions below, raises
    Unsupported if flows cannot run on this broker."""
    chosen = [state for state, name in STATES.items() if name in states]
    found = results.counts(results_of(broker, "").table, queues, chosen)
    return {
        queue: {name: its[state] for state, name in STATES.items() if state in its} for queue, its in found.items()
    }


def is_declared(queue: str) -> bool:
    """Whether the application has declared a flow for this queue."""
    return queue + STEPS_SUFFIX in registry.assignments()


def latest(broker: Broker, queue: str, most: int) -> list[Flow]:
    """Returns up to ``most`` flows for each unfinished state, those that entered it earliest first."""
    stored = results_of(broker, queue)
    return [
        _flow(stored, queue, event, row)
        for state, name in STATES.items()
        if name in NOT_ENDED
        for event, row in stored.flows(state, most)
    ]


def _flow(stored: Results, queue: str, event: str, row: Row) -> Flow:
    flow = Flow(queue, event, STATES[FlowState(row.state)], row.at)
    if row.state == FlowState.WAITING:
        missing = msgspec.json.decode(row.body, type=Waiting).step
        if missing.startswith(NOTIFIED):
            flow.notification = missing.removeprefix(NOTIFIED)
        else:
            flow.step = missing
    elif row.state == FlowState.RUNNING:
        flow.step = "".join(last.step for last in stored.latest_steps(event, 1, 0))
    elif row.state == FlowState.SLEEPING:
        flow.until = msgspec.json.decode(row.body, type=float)
    elif row.state == FlowState.DEAD:
        flow.error = msgspec.json.decode(row.body, type=str)
    return flow


def find(broker: Broker, queue: str, beginning: str) -> Flow | None:
    """Returns the flow with this id, or the only unfinished one whose id begins like this. None if there is none, or
    if it has done no step. Raises PostroomError if there are several."""
    stored = results_of(broker, queue)
    row = stored.one(beginning)
    if row is not None:
        return _flow(stored, queue, beginning, row)
    ids = stored.beginning_with(beginning, 2)
    if len(ids) > 1:
        those = f"{safe(ids[0])} and {safe(ids[1])} among them"
        raise PostroomError(f"several flows of {queue!r} begin with {beginning!r}, {those}: give more of the id")
    return find(broker, queue, ids[0]) if ids else None


def what(flow: Flow) -> str:
    """Describes what the flow waits for, how far it is, or why it is dead."""
    if flow.notification:
        return f"notification {safe(flow.notification)}"
    if flow.until is not None:
        return f"until {moment(flow.until)}"
    if flow.step:
        return f"{'after ' if flow.state == 'running' else ''}step {safe(flow.step)}"
    return first_line(flow.error)
