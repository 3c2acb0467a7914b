"""Runs a program without Postroom, from top to bottom, and compares it with the journal.

Some outcomes depend on timing: whether a late notification wins, where a cancellation is raised, whether a step was
repaired in time. There the interpreter takes the outcome from the journal, checks that it is allowed, and goes on.
"""

from collections import Counter

from postroom import event_status

from .journal import CANCELLED, FAILED, MAX_ATTEMPTS, TIMED_OUT
from .programs import Added, Children, Nested, Parallel, Restart, Sleep, Step, Try, Wait

PRECISION = 0.1
"""Seconds by which a sleep or a wait may end early."""


class Ending(Exception):
    """The base class for the reasons why a flow's function does not return."""


class Blocked(Ending):
    """The flow waits for a notification, or for a child that does."""


class Failure(Ending):
    """The flow gets StepFailed. It is ``repairable`` if a requeue gets past it once the steps are repaired."""

    def __init__(self, *, repairable):
        self.repairable = repairable


class Refused(Ending):
    """The flow has become a dead letter because of its code."""


class Cancellation(Ending):
    """The flow gets JobCancelled."""


class Dropped(Ending):
    """The flow has ended as cancelled, without an exception in its function."""


class Restarted(Ending):
    """The flow has called ``run.restart``."""


class Interpreter:
    """Checks a journal at a moment when no event is left. ``letters`` has the reasons of the dead letters, by id.

    Afterwards, ``awaited`` has the flows that wait for a notification, each with a name, and ``repairable`` the dead
    flows that a requeue must bring further."""

    def __init__(self, journal, letters):
        self.journal = journal
        self.letters = letters
        self.awaited = []
        self.repairable = []
        self.endings = {}
        self.visited = set()
        self.cancelled_earlier = set()

    def check(self):
        self.check_flow("f", abandoned=False)
        for position, executions in self.journal.executions.items():
            # A step that has only failed so far is left if the flow is cancelled at a step that a deploy has added.
            is_left = position.rpartition("/")[0] in self.cancelled_earlier and not any(
                execution.returned for execution in executions
            )
            assert not executions or position in self.visited or is_left, (
                f"the step {position} has run, but the program skips it"
            )
        for name, flow in self.journal.flows.items():
            assert not flow.started or name in self.endings, f"the child {name} has run, but the program skips it"

    def check_flow(self, name, *, abandoned):
        """Checks a flow, and returns its result or its ``Ending``.

        A flow is ``abandoned`` if its parent was cancelled while waiting for it.
        """
        flow = self.journal.flows[name]
        call = Call(self, name, abandoned=abandoned)
        try:
            ending = call.run()
        except Ending as error:
            ending = error
        is_dead = flow.id in self.letters
        # A compensation that fails is a dead letter too.
        has_ended = not isinstance(ending, Blocked) and not (is_dead and isinstance(ending, Failure | Refused))
        # A flow that has no operation left when it is cancelled ends normally.
        if has_ended and (call.cancelled or (call.may_be_cancelled and not flow.done)):
            ending = Cancellation()
        self.compare(name, ending, is_dead=is_dead)
        if isinstance(ending, Blocked) and not call.cancelled:
            assert flow.cancelled_at is None, f"{name} is cancelled, but still waits"
            assert not abandoned or flow.deaths, f"the parent of {name} is cancelled, but {name} still waits"
        if isinstance(ending, Failure) and ending.repairable:
            self.repairable.append(name)
        self.endings[name] = ending
        return ending

    def compare(self, name, ending, *, is_dead):
        """Compares how a flow must have ended with what Postroom says about it."""
        flow = self.journal.flows[name]
        state = "unknown" if flow.id is None else event_status(flow.queue, flow.id).state
        if is_dead and state == "dead" and isinstance(ending, list | Cancellation | Dropped):
            state = "unknown"  # A child that its parent has resumed keeps its old dead letter.
        if isinstance(ending, list):
            assert flow.done, f"{name} is {state} instead of done"
            assert flow.result == ending, f"{name} has returned {flow.result} instead of {ending}"
            assert state in ("done", "unknown"), f"{name} was done, and is {state} now"  # The result may expire.
            return
        expected_state = {Blocked: "waiting", Failure: "dead", Refused: "dead"}.get(type(ending), "unknown")
        assert not flow.done, f"{name} is done instead of {type(ending).__name__}"
        assert state == expected_state, f"{name} is {state} instead of {expected_state}"
        assert is_dead or expected_state != "dead", f"{name} is dead, but has no dead letter"


class Call:
    """Interprets the function of one flow."""

    def __init__(self, interpreter, name, *, abandoned):
        self.interpreter = interpreter
        self.journal = interpreter.journal
        self.name = name
        self.flow = self.journal.flows[name]
        self.may_be_cancelled = abandoned or self.flow.cancelled_at is not None or self.flow.perhaps_cancelled
        self.cancelled = False
        self.received_counts = Counter()
        self.failure = None
        self.may_refuse = False
        self.restarts = 0
        self.result = []

    def run(self):
        if not self.flow.started:
            assert self.may_be_cancelled, f"{self.name} has never started"
            raise Cancellation
        try:
            self.run_block(self.flow.program.body, f"{self.name}/0")
        except Restarted:
            self.restarts, self.result, self.may_refuse = 1, [], False
            self.run_block(self.flow.program.body, f"{self.name}/1")
        return self.result

    def run_block(self, nodes, prefix):
        for index, node in enumerate(nodes):
            self.run_statement(node, f"{prefix}.{index}")

    def run_statement(self, node, position):
        match node:
            case Try():
                exception_class = Cancellation if node.cancellation else Failure
                try:
                    self.run_block(node.body, position)
                except exception_class:
                    self.run_block(node.handler, f"{position}.except")
                    if node.reraise:
                        raise
            case Added():
                self.run_added_step(node, position)
            case Restart() if self.restarts:
                pass
            case _:
                if self.failure is not None:
                    self.failure.repairable = False
                try:
                    self.result.append(self.run_operation(node, position))
                except Failure as failure:
                    self.failure = failure
                    raise

    def run_added_step(self, node, position):
        """Interprets a step that only some calls of the function have had."""
        self.may_refuse |= not node.patched
        if node.patched and not self.journal.outcomes.get(f"{position}.patched"):
            return
        self.interpreter.visited.add(position)
        if self.journal.outcomes.get(position) == CANCELLED:
            self.interpreter.cancelled_earlier.add(self.name)
        if position in self.journal.outcomes:
            self.run_operation(Step(node.function), position)

    def run_operation(self, node, position):
        outcome = self.journal.outcomes.get(position)
        self.interpreter.visited.add(position)
        if outcome == CANCELLED:
            self.cancel(node, position)
        try:
            return self.perform(node, position, outcome)
        except Blocked, Failure:
            self.check_refused()
            raise

    def cancel(self, node, position):
        assert self.may_be_cancelled, f"{position} raises JobCancelled, but nobody has cancelled the flow"
        assert not self.cancelled, f"{position} raises JobCancelled a second time"
        self.cancelled = True
        if isinstance(node, Parallel):
            self.interpreter.visited.update(_item_positions(position, node.behaviours))
        elif isinstance(node, Children):
            for name in _item_positions(position, node.programs):
                self.interpreter.check_flow(name, abandoned=True)
        raise Cancellation

    def perform(self, node, position, outcome):
        """Checks the recorded outcome of an operation and returns it, or raises the ``Ending`` that it causes."""
        match node:
            case Restart():
                raise Dropped if self.cancelled else Restarted
            case Nested():
                assert position not in self.journal.outcomes, f"{position} has used run inside a step"
                assert not self.journal.executions[position], f"{position} has run a step inside a step"
                raise Refused
            case Step(behaviour="drops") if self.journal.executions[position]:
                raise Dropped
            case Children():
                return self.check_children(node, position, outcome)
            case Wait():
                return self.check_wait(node, position, outcome)
        self.check_reached(position)
        match node:
            case Step():
                self.check_result(node.function, position, outcome)
            case Sleep():
                self.check_deadline(position)
            case Parallel() if outcome == FAILED:
                items = _item_positions(position, node.behaviours)
                self.interpreter.visited.update(items)
                assert not node.return_exceptions, f"{position} raises instead of returning its failures"
                assert all(self.journal.executions[item] for item in items), (
                    f"{position} fails before all items have run"
                )
                assert any(map(self.has_failed, items)), f"{position} fails, but none of its items has failed"
            case Parallel():
                for item, result in zip(_item_positions(position, node.behaviours), outcome, strict=True):
                    self.interpreter.visited.add(item)
                    assert node.return_exceptions or result != FAILED, f"{position} returns a failure"
                    self.check_result("item", item, result)
        if outcome == FAILED:
            raise Failure(repairable=True)
        return outcome

    def check_children(self, node, position, outcome):
        """Checks the child flows, and that the parent's outcome follows from theirs."""
        names = _item_positions(position, node.programs)
        if not any(name in self.journal.flows and self.journal.flows[name].started for name in names):
            self.check_reached(position)
        endings = [self.interpreter.check_flow(name, abandoned=False) for name in names]
        if position not in self.journal.outcomes and any(isinstance(ending, Blocked) for ending in endings):
            raise Blocked
        self.check_reached(position)
        if outcome != FAILED:
            assert outcome == (endings if len(names) > 1 else endings[0]), (
                f"{position} gives {outcome}, not {endings}"
            )
            return outcome
        any_cancelled = any(isinstance(ending, Cancellation | Dropped) for ending in endings)
        any_died = any(self.journal.flows[name].deaths for name in names)
        assert any_cancelled or any_died, f"{position} fails, but none of its children has failed"
        any_blocked = any(isinstance(ending, Blocked) for ending in endings)
        if any_blocked and position not in self.journal.final_failures and self.is_waiting():
            raise Blocked  # It was requeued, and its child has come further.
        raise Failure(
            repairable=all(isinstance(ending, list) or getattr(ending, "repairable", False) for ending in endings)
        )

    def check_wait(self, node, position, outcome):
        """Checks that a wait gets the oldest pending notification, and times out only if none came in time."""
        pending_by_name = {name: self.flow.notifications[name][self.received_counts[name] :] for name in node.names}
        oldest_by_name = {name: notifications[0] for name, notifications in pending_by_name.items() if notifications}
        if position not in self.journal.outcomes and node.seconds is None and not oldest_by_name:
            self.check_refused()
            self.interpreter.awaited.append((self.name, node.names[-1]))
            raise Blocked
        self.check_reached(position)
        if outcome == TIMED_OUT:
            self.check_deadline(position)
            deadline = min(self.journal.deadlines[position], self.journal.outcome_times[position])
            timely_values = [
                value for value, published_at in oldest_by_name.values() if published_at < deadline - PRECISION
            ]
            assert not timely_values, (
                f"{position} times out, although {timely_values} was published before the deadline"
            )
            return outcome
        name, value = outcome if len(node.names) > 1 else (node.names[0], outcome)
        assert name in oldest_by_name, f"{position} gives {outcome}, but no such notification is left"
        assert value == oldest_by_name[name][0], f"{position} gives {outcome} instead of {oldest_by_name[name][0]}"
        is_too_late = (
            self.flow.cancelled_at is not None
            and self.flow.cancelled_at < oldest_by_name[name][1]
            and not self.cancelled
        )
        assert not is_too_late, f"{position} gives {outcome}, which was published after the cancellation"
        self.received_counts[name] += 1
        return outcome

    def is_waiting(self):
        return event_status(self.flow.queue, self.flow.id).state == "waiting"

    def check_refused(self):
        """Raises Refused if the flow is a dead letter because of a step that was added without a patch."""
        if self.may_refuse and "FlowChanged" in self.interpreter.letters.get(self.flow.id, ""):
            raise Refused

    def check_reached(self, position):
        if position not in self.journal.outcomes:
            self.check_refused()
            raise AssertionError(f"{self.name} is stuck at {position}: {self.interpreter.letters.get(self.flow.id)}")

    def check_result(self, function, position, outcome):
        if outcome == FAILED:
            assert self.has_failed(position), f"{position} fails, but its function has not failed for good"
        else:
            executions = self.journal.executions[position]
            results = [
                execution.result for execution in executions if execution.returned and execution.function == function
            ]
            assert outcome in results, f"{position} is skipped, and gives the result of another step: {outcome}"

    def check_deadline(self, position):
        assert self.journal.outcome_times[position] >= self.journal.deadlines[position] - PRECISION, (
            f"{position} ends early"
        )

    def has_failed(self, position):
        """Returns whether the step has raised ``Bury`` or used up its attempts."""
        errors = [execution.error for execution in self.journal.executions[position]]
        return "broken" in errors or ("failing" in errors and len(errors) + self.journal.crashes >= MAX_ATTEMPTS)


def _item_positions(position, elements):
    return [f"{position}[{index}]" for index in range(len(elements))]
