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
    """Why a flow's function does not return."""


class Blocked(Ending):
    """The flow waits for a notification, or for a child that does."""


class Failure(Ending):
    """StepFailed. ``repairable``: a requeue would get past it, now that the steps are repaired."""

    def __init__(self, repairable):
        self.repairable = repairable


class Refused(Ending):
    """The flow has become a dead letter because of its code."""


class Cancellation(Ending):
    """EventCancelled."""


class Dropped(Ending):
    """The flow has ended as cancelled, without an exception in its function."""


class Restarted(Ending):
    pass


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
        self.flow("f", abandoned=False)
        for where, executions in self.journal.executions.items():
            # A step that has only failed so far is left if the flow is cancelled at a step that a deploy has added.
            is_left = where.rpartition("/")[0] in self.cancelled_earlier and not any(e.returned for e in executions)
            assert not executions or where in self.visited or is_left, (
                f"the step {where} has run, but the program skips it"
            )
        for name, flow in self.journal.flows.items():
            assert not flow.started or name in self.endings, f"the child {name} has run, but the program skips it"

    def flow(self, name, abandoned):
        """Returns a flow's result, or its ``Ending``. ``abandoned``: its parent was cancelled while it waited."""
        flow = self.journal.flows[name]
        call = Call(self, name, abandoned)
        try:
            ending = call.run()
        except Ending as raised:
            ending = raised
        dead = flow.id in self.letters
        # A compensation that fails is a dead letter too.
        has_ended = not isinstance(ending, Blocked) and not (dead and isinstance(ending, Failure | Refused))
        # A flow that has no operation left when it is cancelled ends normally.
        if has_ended and (call.cancelled or (call.may_be_cancelled and not flow.done)):
            ending = Cancellation()
        self.compare(name, ending, dead)
        if isinstance(ending, Blocked) and not call.cancelled:
            assert flow.cancelled is None, f"{name} is cancelled, but still waits"
            assert not abandoned or flow.deaths, f"the parent of {name} is cancelled, but {name} still waits"
        if isinstance(ending, Failure) and ending.repairable:
            self.repairable.append(name)
        self.endings[name] = ending
        return ending

    def compare(self, name, ending, dead):
        """Compares how a flow must have ended with what Postroom says about it."""
        flow = self.journal.flows[name]
        state = "unknown" if flow.id is None else event_status(flow.queue, flow.id).state
        if dead and state == "dead" and isinstance(ending, list | Cancellation | Dropped):
            state = "unknown"  # A child that its parent has resumed keeps its old dead letter.
        if isinstance(ending, list):
            assert flow.done, f"{name} is {state} instead of done"
            assert flow.result == ending, f"{name} has returned {flow.result} instead of {ending}"
            assert state in ("done", "unknown"), f"{name} was done, and is {state} now"  # The result may expire.
            return
        expected = {Blocked: "waiting", Failure: "dead", Refused: "dead"}.get(type(ending), "unknown")
        assert not flow.done, f"{name} is done instead of {type(ending).__name__}"
        assert state == expected, f"{name} is {state} instead of {expected}"
        assert dead or expected != "dead", f"{name} is dead, but has no dead letter"


class Call:
    """Interprets the function of one flow."""

    def __init__(self, interpreter, name, abandoned):
        self.interpreter = interpreter
        self.journal = interpreter.journal
        self.name = name
        self.flow = self.journal.flows[name]
        self.may_be_cancelled = abandoned or self.flow.cancelled is not None or self.flow.perhaps_cancelled
        self.cancelled = False
        self.taken = Counter()
        self.failure = None
        self.ambiguous = False
        self.restarts = 0
        self.result = []

    def run(self):
        if not self.flow.started:
            assert self.may_be_cancelled, f"{self.name} has never started"
            raise Cancellation
        try:
            self.block(self.flow.program.body, f"{self.name}/0")
        except Restarted:
            self.restarts, self.result, self.ambiguous = 1, [], False
            self.block(self.flow.program.body, f"{self.name}/1")
        return self.result

    def block(self, nodes, prefix):
        for index, node in enumerate(nodes):
            self.statement(node, f"{prefix}.{index}")

    def statement(self, node, where):
        match node:
            case Try():
                caught = Cancellation if node.cancellation else Failure
                try:
                    self.block(node.body, where)
                except caught:
                    self.block(node.handler, f"{where}.except")
                    if node.reraise:
                        raise
            case Added():
                self.added(node, where)
            case Restart() if self.restarts:
                pass
            case _:
                if self.failure is not None:
                    self.failure.repairable = False
                try:
                    self.result.append(self.operation(node, where))
                except Failure as failure:
                    self.failure = failure
                    raise

    def added(self, node, where):
        """Interprets a step that only some calls of the function have had."""
        self.ambiguous |= node.function in ("mail", "other lambda") and not node.patched
        if node.patched and not self.journal.outcomes.get(f"{where}.patched"):
            return
        self.interpreter.visited.add(where)
        if self.journal.outcomes.get(where) == CANCELLED:
            self.interpreter.cancelled_earlier.add(self.name)
        if where in self.journal.outcomes:
            self.operation(Step(node.function), where)

    def operation(self, node, where):
        outcome = self.journal.outcomes.get(where)
        self.interpreter.visited.add(where)
        if outcome == CANCELLED:
            self.cancel(node, where)
        try:
            return self.perform(node, where, outcome)
        except (Blocked, Failure):
            self.check_refused()
            raise

    def cancel(self, node, where):
        assert self.may_be_cancelled, f"{where} raises EventCancelled, but nobody has cancelled the flow"
        assert not self.cancelled, f"{where} raises EventCancelled a second time"
        self.cancelled = True
        if isinstance(node, Parallel):
            self.interpreter.visited.update(_items(where, node.behaviours))
        elif isinstance(node, Children):
            for name in _items(where, node.programs):
                self.interpreter.flow(name, abandoned=True)
        raise Cancellation

    def perform(self, node, where, outcome):
        match node:
            case Restart():
                raise Dropped if self.cancelled else Restarted
            case Nested():
                assert where not in self.journal.outcomes, f"{where} has used run inside a step"
                assert not self.journal.executions[where], f"{where} has run a step inside a step"
                raise Refused
            case Step(behaviour="drops") if self.journal.executions[where]:
                raise Dropped
            case Children():
                return self.children(node, where, outcome)
            case Wait():
                return self.wait(node, where, outcome)
        self.check_reached(where)
        match node:
            case Step():
                self.check_result(node.function, where, outcome)
            case Sleep():
                self.check_deadline(where)
            case Parallel() if outcome == FAILED:
                items = _items(where, node.behaviours)
                self.interpreter.visited.update(items)
                assert not node.return_exceptions, f"{where} raises instead of returning its failures"
                assert all(self.journal.executions[each] for each in items), (
                    f"{where} fails before all items have run"
                )
                assert any(map(self.has_failed, items)), f"{where} fails, but none of its items has failed"
            case Parallel():
                for item, result in zip(_items(where, node.behaviours), outcome, strict=True):
                    self.interpreter.visited.add(item)
                    assert node.return_exceptions or result != FAILED, f"{where} returns a failure"
                    self.check_result("item", item, result)
        if outcome == FAILED:
            raise Failure(repairable=True)
        return outcome

    def children(self, node, where, outcome):
        names = _items(where, node.programs)
        if not any(name in self.journal.flows and self.journal.flows[name].started for name in names):
            self.check_reached(where)
        endings = [self.interpreter.flow(name, abandoned=False) for name in names]
        if where not in self.journal.outcomes and any(isinstance(each, Blocked) for each in endings):
            raise Blocked
        self.check_reached(where)
        if outcome != FAILED:
            assert outcome == (endings if len(names) > 1 else endings[0]), f"{where} gives {outcome}, not {endings}"
            return outcome
        gone = any(isinstance(each, Cancellation | Dropped) for each in endings)
        died = any(self.journal.flows[name].deaths for name in names)
        assert gone or died, f"{where} fails, but none of its children has failed"
        waits = any(isinstance(each, Blocked) for each in endings)
        if waits and where not in self.journal.kept and self.is_waiting():
            raise Blocked  # It was requeued, and its child has come further.
        raise Failure(all(isinstance(each, list) or getattr(each, "repairable", False) for each in endings))

    def wait(self, node, where, outcome):
        untaken = {name: self.flow.notifications[name][self.taken[name] :] for name in node.names}
        first = {name: its[0] for name, its in untaken.items() if its}
        if where not in self.journal.outcomes and node.seconds is None and not first:
            self.check_refused()
            self.interpreter.awaited.append((self.name, node.names[-1]))
            raise Blocked
        self.check_reached(where)
        if outcome == TIMED_OUT:
            self.check_deadline(where)
            deadline = min(self.journal.deadlines[where], self.journal.observed[where])
            in_time = [value for value, published in first.values() if published < deadline - PRECISION]
            assert not in_time, f"{where} times out, although {in_time} was published before the deadline"
            return outcome
        name, value = outcome if len(node.names) > 1 else (node.names[0], outcome)
        assert name in first, f"{where} gives {outcome}, but no such notification is left"
        assert value == first[name][0], f"{where} gives {outcome} instead of {first[name][0]}"
        is_too_late = self.flow.cancelled is not None and self.flow.cancelled < first[name][1] and not self.cancelled
        assert not is_too_late, f"{where} gives {outcome}, which was published after the cancellation"
        self.taken[name] += 1
        return outcome

    def is_waiting(self):
        return event_status(self.flow.queue, self.flow.id).state == "waiting"

    def check_refused(self):
        """Raises Refused if the flow is a dead letter because of a change that is ambiguous."""
        if self.ambiguous and "FlowChanged" in self.interpreter.letters.get(self.flow.id, ""):
            raise Refused

    def check_reached(self, where):
        if where not in self.journal.outcomes:
            self.check_refused()
            raise AssertionError(f"{self.name} is stuck at {where}: {self.interpreter.letters.get(self.flow.id)}")

    def check_result(self, function, where, outcome):
        if outcome == FAILED:
            assert self.has_failed(where), f"{where} fails, but its function has not failed for good"
        else:
            executions = self.journal.executions[where]
            results = [each.result for each in executions if each.returned and each.function == function]
            assert outcome in results, f"{where} is skipped, and gives the result of another step: {outcome}"

    def check_deadline(self, where):
        assert self.journal.observed[where] >= self.journal.deadlines[where] - PRECISION, f"{where} ends early"

    def has_failed(self, where):
        errors = [each.error for each in self.journal.executions[where]]
        return "broken" in errors or ("failing" in errors and len(errors) + self.journal.crashes >= MAX_ATTEMPTS)


def _items(where, elements):
    return [f"{where}[{index}]" for index in range(len(elements))]
