"""Sorts the records of a history by event, for the checker."""

import math
from collections.abc import Sequence

from msgspec import Struct, field

from .history import (
    ADA,
    Alive,
    Answer,
    Began,
    Cancel,
    Cancelled,
    Ended,
    Fault,
    Harm,
    Held,
    Letter,
    LimitSet,
    Publish,
    Reached,
    Record,
    Remove,
    Removed,
    Requeue,
    Retried,
    ScheduleSet,
    SetLimit,
    State,
    StepBegan,
    Ticked,
    Trouble,
)
from .plan import Plan
from .programs import Operation, Place, Step
from .workloads import Workload

HARD_TIMEOUT = "hard_timeout"
"""The name of the fault that stands for a consumer's kill of an executor at a hard time limit. Its ``how`` is the
event."""


class Run(Struct, eq=False):
    """``until``: its end, or its last sign of life if it was ``killed``."""

    event: str
    node: str
    pid: int
    attempt: int
    at: float
    until: float
    outcome: str = "killed"
    error: str = ""
    is_last: bool = False


class Change(Struct, eq=False):
    """One call of ``set_limits``, and when it has returned."""

    call: SetLimit
    done_at: float = math.inf


class Removal(Struct, eq=False):
    """One command that cancels, drops or erases Ada's events."""

    call: Remove
    answer: Removed | None = None

    def matches(self, event: Event) -> bool:
        return event.publish.customer.lower() == ADA and self.call.queue in ("", event.publish.queue)

    def may_remove(self, event: Event) -> bool:
        if not self.matches(event) or self.answer is None:
            return self.matches(event)
        return event.publish.at < self.answer.at if self.call.action == "erase" else event.id in self.answer.found


class Event(Struct, eq=False):
    """All that is known about one event. ``runs`` are in the order of their beginnings. ``removals`` are those that
    may have removed it."""

    publish: Publish
    workload: Workload
    answer: Answer | None = None
    runs: list[Run] = field(default_factory=list)
    cancel: Cancel | None = None
    cancelled: Cancelled | None = None
    requeues: list[Requeue] = field(default_factory=list)
    retried: Retried | None = None
    removals: list[Removal] = field(default_factory=list)
    letters: list[Letter] = field(default_factory=list)
    effects: int = 0

    @property
    def id(self) -> str:
        return self.publish.event

    @property
    def outcome(self) -> str:
        return "unknown" if self.answer is None else self.answer.outcome

    @property
    def may_be_cancelled(self) -> bool:
        """Whether ``cancel_event`` or the operator may have removed it."""
        is_refused = self.cancelled is not None and self.cancelled.answer is False
        return bool(self.removals) or (self.cancel is not None and not is_refused)


class Flow(Event, eq=False):
    """All that is known about one flow and its children. ``runs`` are those of all their ``steps``. ``status`` and
    ``result`` are from ``event_status``."""

    steps: dict[Step, list[Run]] = field(default_factory=dict)
    reached: dict[Place, list[float]] = field(default_factory=dict)
    notifications: list[Event] = field(default_factory=list)
    status: str = "unknown"
    result: list[str] = field(default_factory=list)

    @property
    def operations(self) -> list[Operation]:
        return self.publish.operations


class Round:
    """``events`` and ``flows`` are in the order of their publishes. ``state`` is the last one that was recorded.
    ``strays`` are the dead letters of events that no publisher has sent, such as child flows and parallel steps.
    ``faults`` are in the order of their beginnings. They include the runs that hang until their hard time limit,
    because each of them kills its executor."""

    def __init__(self, plan: Plan, records: Sequence[Record]) -> None:
        self.plan = plan
        self.faults = [each for each in records if isinstance(each, Fault)]
        self.troubles = [each for each in records if isinstance(each, Trouble)]
        self.schedules = [each for each in records if isinstance(each, ScheduleSet)]
        self.ticks = sorted((each for each in records if isinstance(each, Ticked)), key=lambda each: each.at)
        self.state = [each for each in records if isinstance(each, State)][-1]
        self.changes: dict[tuple[str, str | None, str], list[Change]] = {}
        self.holds: list[tuple[Held, Run]] = []
        workloads = {each.queue: each for each in plan.workloads}
        events: dict[str, Event] = {}
        flows: dict[str, Flow] = {}
        runs: dict[str, Run] = {}
        removals: dict[str, Removal] = {}
        for each in sorted(records, key=lambda each: each.at):
            match each:
                case Publish(operations=[_, *_]):
                    status, result = self.state.results.get(each.event, ("unknown", None))
                    flow = Flow(each, Workload(queue=each.queue), status=status, result=list(result or []))
                    events[each.event] = flows[each.event] = flow
                case Publish() if each.notifies:
                    events[each.event] = Event(each, Workload(queue=each.queue))
                    flows[each.notifies].notifications.append(events[each.event])
                case Publish():
                    effects = self.state.effects.get(each.event, 0)
                    events[each.event] = Event(each, workloads[each.queue], effects=effects)
                case Answer():
                    events[each.event].answer = each
                case Cancel():
                    events[each.event].cancel = each
                case Cancelled():
                    events[each.event].cancelled = each
                case Requeue():
                    events[each.event].requeues.append(each)
                case Retried():
                    events[each.event].retried = each
                case Remove():
                    removals[each.removal] = Removal(each)
                case Removed():
                    removals[each.removal].answer = each
                case SetLimit():
                    self.changes.setdefault((each.queue, each.key, each.setting), []).append(Change(each))
                case LimitSet():
                    self.changes[each.queue, each.key, each.setting][-1].done_at = each.at
                case Held():
                    self.holds.append((each, runs[each.run]))
                case Began():
                    runs[each.run] = Run(
                        each.event, each.node, each.pid, each.attempt, each.at, each.at, is_last=each.is_last
                    )
                    events[each.event].runs.append(runs[each.run])
                case StepBegan():
                    flow = flows[each.step.flow]
                    runs[each.run] = Run(flow.id, each.node, each.pid, 1, each.at, each.at)
                    flow.runs.append(runs[each.run])
                    flow.steps.setdefault(each.step, []).append(runs[each.run])
                case Reached():
                    flows[each.flow].reached.setdefault(each.place, []).append(each.at)
                case Alive():
                    runs[each.run].until = each.at
                case Ended():
                    runs[each.run].until, runs[each.run].outcome = each.at, each.outcome
                    runs[each.run].error = each.error
        for event in events.values():
            for run in event.runs if event.publish.hangs else []:
                if run.error.startswith("CancelledError"):  # that is how a time limit reaches an async worker
                    run.outcome = "failed"
        self.strays: list[Letter] = []
        for letter in self.state.dead:
            (events[letter.id].letters if letter.id in events else self.strays).append(letter)
        self.events = [each for each in events.values() if each.id not in flows and not each.publish.notifies]
        self.flows = list(flows.values())
        self.removals = list(removals.values())
        for event in self.events:
            event.removals = [each for each in self.removals if each.may_remove(event)]
        self.faults += [
            Fault(run.at, run.until, HARD_TIMEOUT, Harm.KILL_EXECUTOR, [run.node], run.pid, event.id)
            for event in self.events
            if event.publish.hangs
            for run in event.runs
            if event.publish.hard_timeout or self._is_killed_in_a_freeze(event, run)
        ]
        self.faults.sort(key=lambda fault: fault.at)

    def _is_killed_in_a_freeze(self, event: Event, run: Run) -> bool:
        """Whether a run may have reached its hard time limit because it could not react to the soft one."""
        freezes = [each for each in self.faults if each.harm in (Harm.STALL, Harm.EXPIRE) and run.node in each.nodes]
        limit = run.at + (event.publish.timeout or event.workload.timeout)
        return run.outcome == "killed" and any(each.at < run.until + 1 and limit < each.until + 1 for each in freezes)

    def changes_of(self, workload: Workload, key: str | None, setting: str) -> list[Change]:
        """The changes of one setting, in order."""
        return self.changes.get((workload.queue, key, setting), [])

    def by_key(self, workload: Workload) -> list[list[Event]]:
        """The events of a queue, grouped by key. A limit without ``limit_by`` makes them one group."""
        groups: dict[str, list[Event]] = {}
        for event in self.events:
            if event.workload is workload:
                key = (
                    ""
                    if (workload.limit or workload.rate) and not workload.unique and not workload.limit_by_key
                    else event.publish.key
                )
                groups.setdefault(key, []).append(event)
        return list(groups.values())
