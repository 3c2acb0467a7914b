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

current_position = ContextVar("position")
"""The position of the inline step that is being called. It is not passed, so that steps can have equal arguments."""


@dataclass(eq=False)
class Actor:
    """An attempt, or an operator's call. ``has_duplicate`` is true if a fault has made the attempt overlap with a
    copy of its event."""

    name: str
    started_at: float
    deployed: bool = False
    killed: bool = False
    offline: bool = False
    was_offline: bool = False
    has_duplicate: bool = False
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
    """The observed state of a flow.

    ``cancelled_at`` is when ``cancel_event`` returned True. ``perhaps_cancelled`` is true if the outcome of such a
    call is unknown.
    """

    program: object
    queue: str
    id: str | None = None
    started: bool = False
    notifications: dict = field(default_factory=lambda: defaultdict(list))
    event_ids: set = field(default_factory=set)
    cancelled_at: float | None = None
    perhaps_cancelled: bool = False
    compensates: bool = False
    deaths: list = field(default_factory=list)
    done: bool = False
    result: object = None


class Journal:
    """The record of one history. It calls ``tick`` in the middle of each step.

    Broken promises are collected in ``violations``, because Postroom would treat an exception as a failed step.
    """

    current: Journal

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
        self.outcome_times = {}
        self.deadlines = {}
        """The earliest time at which each sleep or wait may end."""
        self.checkpoint_times = {}
        self.final_failures = set()
        """The failures that another operation has followed."""
        self.requeues = []
        self.requeued_jobs = set()
        """The items on another queue whose own dead letter was requeued."""
        self.repaired = False
        self.steps_started = 0
        self.faults = 0
        self.crashes = 0
        self._unstored = {}

    def log(self, text):
        self.lines.append(f"{time.time() - self.start:12.3f}  {self.actor.name if self.actor else '':8}  {text}")

    def require(self, condition, violation):
        """Records the violation if the condition is false."""
        if not condition:
            self.log(f"VIOLATION: {violation}")
            self.violations.append(violation)

    def execute(self, function, position):
        """Does the work of a step, and returns its result."""
        self.log(f"{function} starts at {position}")
        key = postroom.idempotency_key() if hasattr(postroom, "idempotency_key") else None
        execution = Execution(function, self.actor, len(self.requeues), key)
        self._check_start(position, execution)
        earlier_executions = self.executions[position]
        earlier_executions.append(execution)
        number = len(earlier_executions)
        self.steps_started += 1
        self.tick()
        execution.is_running = False
        behaviour = execution.error = self.behaviours.get(position, "works")
        if behaviour == "drops":
            raise Drop
        if behaviour == "broken" and not self.repaired:
            raise Bury("the step is broken")
        if (behaviour == "failing" and not self.repaired) or (behaviour == "flaky" and number == 1):
            raise ValueError("the step has failed")
        execution.error, execution.returned = "", True
        if behaviour != "silent":
            execution.result = f"<{function} {position} {number}>"
            self._unstored[execution.result] = position
        return execution.result

    def _check_start(self, position, execution):
        """Checks that the step may start now, and that its idempotency key is stable and unique."""
        actor, earlier_executions = self.actor, self.executions[position]
        # A copy that runs beside the original cannot know what has been stored since it began.
        if position in self.checkpoint_times:
            is_excused = actor.has_duplicate and actor.started_at < self.checkpoint_times[position]
            self.require(is_excused, f"the checkpointed step {position} starts again")
        elif self.outcomes.get(position) == FAILED and not actor.has_duplicate and position not in self.requeued_jobs:
            self.require(
                position not in self.final_failures, f"the failure of {position} is forgotten after other operations"
            )
        for other in earlier_executions:
            may_be_lost = (
                other.actor.killed or other.actor.was_offline or other.actor.has_duplicate or actor.has_duplicate
            )
            is_requeued = other.requeues < execution.requeues
            # A flow cannot tell a requeue from a copy of the event that has died, so both retry the failed step.
            is_retry = other.error in ("flaky", "failing") or (other.error and (is_requeued or self.faults))
            self.require(may_be_lost or is_retry, f"the step {position} runs twice without a cause")
        flow = self.flows[position.rpartition("/")[0]]
        if execution.key is not None:
            self.require(
                all(other.key == execution.key for other in earlier_executions), f"the key of {position} changes"
            )
            others = (
                other
                for other_position, executions in self.executions.items()
                if other_position != position
                for other in executions
            )
            self.require(
                all(other.key != execution.key for other in others), f"{position} has the key of another step"
            )
        if flow.cancelled_at is not None and flow.cancelled_at < actor.started_at:
            operation = position.rpartition("[")[0] if position.endswith("]") else position
            is_compensation = flow.compensates and self.outcomes.get(operation) != CANCELLED
            # If a flow was interrupted after it published items, only its next run knows that it has to stop them.
            is_unknown = self.faults and operation != position and not flow.compensates
            self.require(is_compensation or is_unknown, f"the step {position} starts although its flow is cancelled")
        actor.steps_while_stopping += actor.stopping
        self.require(actor.steps_while_stopping <= 1, f"the step {position} starts although the executor is stopping")

    def record_write(self, values):
        """Records a checkpoint for each step whose result is among the values that a statement has written."""
        stored_results = [result for result in self._unstored if result in repr(values)]
        for result in stored_results:
            self.checkpoint_times.setdefault(self._unstored.pop(result), time.time())

    def observe(self, position, outcome):
        """Notes what an operation has returned or raised. Only a failure that nothing has followed may change."""
        previous_outcome = self.outcomes.get(position)
        if position in self.outcomes and previous_outcome == outcome:
            return
        self.log(f"{position} gives {outcome}")
        if previous_outcome == FAILED:
            self.require(
                position not in self.final_failures, f"the failure of {position} is forgotten after other operations"
            )
        elif position in self.outcomes:
            self.require(False, f"the replay of {position} gives {outcome} instead of {previous_outcome}")
        if (
            outcome is None and self.behaviours.get(position) == "silent"
        ):  # No statement shows whose result it stores.
            self.checkpoint_times.setdefault(position, time.time())
        if outcome == CANCELLED:
            self._check_items_have_ended(position)
            self.flows[position.rpartition("/")[0]].compensates = True
        self.outcomes[position], self.outcome_times[position] = outcome, time.time()

    def _check_items_have_ended(self, position):
        """Checks that a cancelled step has no running item or child. Faults and requeues are exempt, because they
        can create copies that the flow does not wait for."""
        for item_position, executions in self.executions.items():
            if item_position.startswith(f"{position}[") and not self.faults and not self.requeues:
                self.require(
                    not any(run.is_running for run in executions),
                    f"{position} compensates while {item_position} runs",
                )


def perform(function, position=None):
    """Does the work of a step in the current journal."""
    return Journal.current.execute(function, position or current_position.get())
