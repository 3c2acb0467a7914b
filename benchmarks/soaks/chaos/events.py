"""Sorts the records of a history by event, for the checker."""

from collections.abc import Sequence

from msgspec import Struct, field

from .history import (
    Alive,
    Answer,
    Began,
    Cancel,
    Cancelled,
    Ended,
    Fault,
    Letter,
    Publish,
    Record,
    Requeue,
    State,
    Trouble,
)
from .plan import Plan
from .workloads import Workload


class Run(Struct, eq=False):
    """``until``: its end, or its last sign of life if it was ``killed``."""

    event: str
    node: str
    pid: int
    attempt: int
    at: float
    until: float
    outcome: str = "killed"


class Event(Struct, eq=False):
    """All that is known about one event. ``runs`` are in the order of their beginnings."""

    publish: Publish
    workload: Workload
    answer: Answer | None = None
    runs: list[Run] = field(default_factory=list)
    cancel: Cancel | None = None
    cancelled: Cancelled | None = None
    requeues: list[Requeue] = field(default_factory=list)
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
        return self.cancel is not None and (self.cancelled is None or self.cancelled.answer is not False)


class Round:
    """``events`` are in the order of their publishes. ``state`` is the last one that was recorded."""

    def __init__(self, plan: Plan, records: Sequence[Record]) -> None:
        self.plan = plan
        self.faults = [each for each in records if isinstance(each, Fault)]
        self.troubles = [each for each in records if isinstance(each, Trouble)]
        self.state = [each for each in records if isinstance(each, State)][-1]
        workloads = {each.queue: each for each in plan.workloads}
        events: dict[str, Event] = {}
        runs: dict[str, Run] = {}
        for each in sorted(records, key=lambda each: each.at):
            match each:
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
                case Began():
                    runs[each.run] = Run(each.event, each.node, each.pid, each.attempt, each.at, each.at)
                    events[each.event].runs.append(runs[each.run])
                case Alive():
                    runs[each.run].until = each.at
                case Ended():
                    runs[each.run].until, runs[each.run].outcome = each.at, each.outcome
        for letter in self.state.dead:
            events[letter.id].letters.append(letter)
        self.events = list(events.values())

    def by_key(self, workload: Workload) -> list[list[Event]]:
        """The events of a queue, grouped by key. A limit without ``limit_by`` makes them one group."""
        groups: dict[str, list[Event]] = {}
        for event in self.events:
            if event.workload is workload:
                key = "" if workload.limit and not workload.limit_by_key else event.publish.key
                groups.setdefault(key, []).append(event)
        return list(groups.values())
