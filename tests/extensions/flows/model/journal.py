"""Records what steps and flow functions do, and checks the promises that each entry could break.

A *position* names an operation of a program, or an item of one, such as ``f/0.2[1]``: the flow ``f``, before its
restart, its third statement, the second item. The position of an item is also the name of a child flow.
"""

import time
from collections import defaultdict
from contextvars import ContextVar
from dataclasses import dataclass, field

import postroom
from postroom import Bury, Drop

MAX_ATTEMPTS = 8
"""This exceeds the number of incidents, so crashes alone never use up the attempts of a step."""

FAILED, CANCELLED, TIMED_OUT = "failed", "cancelled", "timed out"

position = ContextVar("position")
"""The position of the inline step that is being called. It is no argument, so that calls can have equal ones."""


@dataclass(eq=False)
class Actor:
    """An attempt, or a call of an operator. ``doubled``: a fault has made it overlap with a copy of its event."""

    name: str
    began: float
    deployed: bool = False
    killed: bool = False
    offline: bool = False
    was_offline: bool = False
    doubled: bool = False
    stopping: bool = False
    steps_while_stopping: int = 0


@dataclass
class Execution:
    """One call of a step's function. ``result`` is unique, or None for a silent step."""

    function: str
    actor: Actor
    requeues: int
    key: str | None
    is_running: bool = True
    returned: bool = False
    result: str | None = None
    error: str = ""


@dataclass
class Flow:
    """What is known of a flow. ``cancelled`` is when ``cancel_event`` returned True, and ``perhaps_cancelled`` says
    that a call of it has failed halfway."""

    program: object
    queue: str
    id: str | None = None
    started: bool = False
    notifications: dict = field(default_factory=lambda: defaultdict(list))
    event_ids: set = field(default_factory=set)
    cancelled: float | None = None
    perhaps_cancelled: bool = False
    compensates: bool = False
    deaths: list = field(default_factory=list)
    done: bool = False
    result: object = None


class Journal:
    """``tick`` is called in the middle of each step. ``violations`` has the broken promises: they are not raised,
    because Postroom would treat that as a failure of the step."""

    current: "Journal"

    def __init__(self, tick):
        self.tick = tick
        self.start = time.time()
        self.actor = None
        self.lines = []
        self.violations = []
        self.flows = {}
        self.behaviours = {}
        self.executions = defaultdict(list)
        self.outcomes = {}
        """What each operation has returned or raised in the flow's function."""
        self.observed = {}
        self.deadlines = {}
        """The earliest time at which each sleep or wait may end."""
        self.checkpointed = {}
        self.kept = set()
        """The failures that another operation has followed."""
        self.requeues = []
        self.requeued_jobs = set()
        """The items on another queue whose own dead letter was requeued."""
        self.repaired = False
        self.added = set()
        """The steps that a deploy has added. They run even in a cancelled flow, on its way to where it waited."""
        self.steps_started = 0
        self.faults = 0
        self.crashes = 0
        self._unstored = {}

    def note(self, text):
        self.lines.append(f"{time.time() - self.start:12.3f}  {self.actor.name if self.actor else '':8}  {text}")

    def require(self, condition, violation):
        if not condition:
            self.note(f"VIOLATION: {violation}")
            self.violations.append(violation)

    def execute(self, function, where):
        """Does the work of a step, and returns its result."""
        self.note(f"{function} starts at {where}")
        key = postroom.idempotency_key() if hasattr(postroom, "idempotency_key") else None
        execution = Execution(function, self.actor, len(self.requeues), key)
        self._check_start(where, execution)
        earlier = self.executions[where]
        earlier.append(execution)
        number = len(earlier)
        self.steps_started += 1
        self.tick()
        execution.is_running = False
        behaviour = execution.error = self.behaviours.get(where, "works")
        if behaviour == "drops":
            raise Drop
        if behaviour == "broken" and not self.repaired:
            raise Bury("the step is broken")
        if (behaviour == "failing" and not self.repaired) or (behaviour == "flaky" and number == 1):
            raise ValueError("the step has failed")
        execution.error, execution.returned = "", True
        if behaviour != "silent":
            execution.result = f"<{function} {where} {number}>"
            self._unstored[execution.result] = where
        return execution.result

    def _check_start(self, where, execution):
        actor, earlier = self.actor, self.executions[where]
        # A copy that runs beside the original cannot know what has been stored since it began.
        if where in self.checkpointed:
            excused = actor.doubled and actor.began < self.checkpointed[where]
            self.require(excused, f"the checkpointed step {where} starts again")
        elif self.outcomes.get(where) == FAILED and not actor.doubled and where not in self.requeued_jobs:
            self.require(where not in self.kept, f"the failure of {where} is forgotten after other operations")
        for other in earlier:
            lost = other.actor.killed or other.actor.was_offline or other.actor.doubled or actor.doubled
            requeued = other.requeues < execution.requeues
            # A flow cannot tell a requeue from a copy of the event that has died, so both retry the failed step.
            retried = other.error in ("flaky", "failing") or (other.error and (requeued or self.faults))
            self.require(lost or retried, f"the step {where} runs twice without a cause")
        flow = self.flows[where.rpartition("/")[0]]
        if execution.key is not None:
            self.require(all(each.key == execution.key for each in earlier), f"the key of {where} changes")
            others = (each for at, its in self.executions.items() if at != where for each in its)
            self.require(all(each.key != execution.key for each in others), f"{where} has the key of another step")
        if flow.cancelled is not None and flow.cancelled < actor.began and where not in self.added:
            operation = where.rpartition("[")[0] if where.endswith("]") else where
            is_compensation = flow.compensates and self.outcomes.get(operation) != CANCELLED
            # If a flow was interrupted after it published items, only its next run knows that it has to stop them.
            is_unknown = self.faults and operation != where and not flow.compensates
            self.require(is_compensation or is_unknown, f"the step {where} starts although its flow is cancelled")
        actor.steps_while_stopping += actor.stopping
        self.require(actor.steps_while_stopping <= 1, f"the step {where} starts although the executor is stopping")

    def written(self, values):
        """Notes which results of steps are among the values of a statement that has changed a row."""
        for result in [each for each in self._unstored if each in repr(values)]:
            self.checkpointed.setdefault(self._unstored.pop(result), time.time())

    def observe(self, where, outcome):
        """Notes what an operation has returned or raised. Only a failure that nothing has followed may change."""
        before = self.outcomes.get(where)
        if where in self.outcomes and before == outcome:
            return
        self.note(f"{where} gives {outcome}")
        if before == FAILED:
            self.require(where not in self.kept, f"the failure of {where} is forgotten after other operations")
        elif where in self.outcomes:
            self.require(False, f"the replay of {where} gives {outcome} instead of {before}")
        if outcome is None and self.behaviours.get(where) == "silent":  # No statement shows whose result it stores.
            self.checkpointed.setdefault(where, time.time())
        if outcome == CANCELLED:
            self._check_items_have_ended(where)
            self.flows[where.rpartition("/")[0]].compensates = True
        self.outcomes[where], self.observed[where] = outcome, time.time()

    def _check_items_have_ended(self, where):
        """A step that is cancelled has no running item or child. Faults can make copies that nobody waits for."""
        for at, executions in self.executions.items():
            if at.startswith(f"{where}[") and not self.faults and not self.requeues:
                self.require(not any(run.is_running for run in executions), f"{where} compensates while {at} runs")


def perform(function, where=None):
    """Does the work of a step in the current journal."""
    return Journal.current.execute(function, where or position.get())
