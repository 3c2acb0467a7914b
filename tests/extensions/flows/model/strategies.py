"""Draws programs and histories.

Most faults need a few particular statements and incidents together, which an even mix of all kinds seldom has. So
each example first draws a theme, which limits the kinds (swarm testing).
"""

from hypothesis import strategies as st
from msgspec.structs import replace

from .histories import Cancel, Crash, Deploy, History, Late, LostAnswer, Notify, Outage, Pause, Requeue, Stop, Twice
from .programs import (
    HOUR,
    MONTH,
    NAMES,
    Added,
    Children,
    Nested,
    Parallel,
    Program,
    Restart,
    Sleep,
    Step,
    Try,
    Wait,
)

MAX_INCIDENTS = 6
MAX_STATEMENTS = 10
"""A program grows no further once it has this many, so that the incidents are spread over all of it."""

STATEMENTS = {Step: 8, Wait: 5, Sleep: 2, Parallel: 4, Children: 3, Try: 6, Added: 2, Restart: 2, Nested: 1}
FAULTS = {Crash: 3, Twice: 3, LostAnswer: 1, Outage: 1}
INCIDENTS = {Notify: 3, Cancel: 1, Requeue: 1, Deploy: 1, Late: 1, Pause: 1, Stop: 1}

THEMES = [
    # The weights of the statements and of the incidents.
    (STATEMENTS, INCIDENTS),
    ({Wait: 3, Step: 2, Sleep: 1, Restart: 1}, {Notify: 6, Late: 1, Pause: 1}),
    ({Step: 3, Added: 3, Wait: 2, Sleep: 1}, {Deploy: 4, Notify: 1, Requeue: 1, Cancel: 1, Stop: 1}),
    ({Step: 3, Try: 3, Parallel: 2, Children: 2}, {Requeue: 3, Late: 1, Pause: 1, Stop: 1}),
    ({Step: 2, Try: 4, Parallel: 2, Children: 2, Wait: 2, Sleep: 1, Restart: 1}, {Cancel: 3, Notify: 1, Requeue: 1}),
]

LOOK_ALIKES = {"mail": "sms", "partial": "other partial", "lambda": "other lambda"}
"""For each function of a step, another one that is easily mistaken for it."""


@st.composite
def cases(draw):
    """Draws a program and a history."""
    return Drawer(lambda minimum, maximum: draw(st.integers(minimum, maximum))).case()


class Drawer:
    """Draws programs and histories. ``integer(minimum, maximum)`` supplies the random numbers, bounds included."""

    def __init__(self, integer):
        self.integer = integer
        self.size = 0
        self.favourite = self.choose(*LOOK_ALIKES)
        """The function of most steps. Most added steps look like it."""
        statements, incidents = self.choose(*THEMES)
        if self.choose(False, True, True):  # More is promised for a history without faults.
            weight = sum(incidents.values()) // 4
            incidents = incidents | {kind: weight * fault_weight for kind, fault_weight in FAULTS.items()}
        self.statements = statements
        self.incidents = incidents

    def case(self):
        program, history = self.program(depth=2), self.history()
        if self.incidents.get(Deploy, 0) > 1 and self.choose(False, True):
            # A deploy adds a step just before one that is between two attempts.
            step = Step(self.choose("mail", self.favourite), self.choose("flaky", "failing", "broken", "works"))
            added = Added(self.choose("mail", LOOK_ALIKES[step.function]), patched=self.choose(False, True))
            program = replace(program, body=(added, step, *program.body))
            history = replace(history, incidents=(Deploy(between_attempts=True), *history.incidents))
        return program, history

    def program(self, depth):
        """Draws a program whose children are nested at most ``depth`` deep."""
        statements = self.statements if depth else _without(self.statements, Children)
        return Program(self.block(statements, 1, 2 + depth, depth), is_async=self.choose(False, True))

    def block(self, statements, minimum, maximum, depth):
        values = []
        while len(values) < minimum or (
            len(values) < maximum and self.size < MAX_STATEMENTS and self.integer(0, maximum)
        ):
            values.append(self.statement(statements, depth))
        return tuple(values)

    def statement(self, statements, depth):
        self.size += 1
        kind = self.choose_weighted(statements) if self.size <= MAX_STATEMENTS else Step
        if kind is Step:
            other_function = self.choose(*LOOK_ALIKES, self.choose("mail", "named", "coroutine"))
            return Step(self.choose(self.favourite, other_function), self.behaviour(drops=1))
        if kind is Added:
            return Added(
                self.choose(LOOK_ALIKES[self.favourite], self.choose(*LOOK_ALIKES.values(), "mail")),
                patched=self.choose(False, True),
            )
        if kind is Wait:
            names = self.choose(NAMES[:1], NAMES[1:], self.choose(NAMES[:1], NAMES))
            return Wait(names, self.choose(None, 60, HOUR, MONTH, 0), date=self.choose(False, False, True))
        if kind is Sleep:
            return Sleep(self.choose(60, HOUR, MONTH, 0), date=self.choose(False, False, True))
        if kind is Parallel:
            behaviours = self.draw_tuple(self.behaviour, 1, 3)
            return Parallel(
                behaviours,
                self.choose("each", "all", "queue", "job"),
                return_exceptions=self.choose(False, False, True),
            )
        if kind is Children:
            return Children(self.draw_tuple(lambda: self.program(depth - 1), 1, depth))
        if kind is Try:
            inner_statements = _without(statements, Restart, Nested) | {Try: statements[Try] // 4}
            body, handler = (
                self.block(inner_statements, 1, 2, depth),
                self.block(_without(inner_statements, Added), 0, 2, depth),
            )
            return Try(
                body,
                handler,
                reraise=self.choose(False, True),
                cancellation=Cancel in self.incidents and self.choose(False, True),
            )
        return kind()

    def behaviour(self, drops=0):
        broken_weight = 10 if Requeue in self.incidents else 1
        return self.choose_weighted(
            {"works": 19, "silent": 5, "flaky": 4, "broken": broken_weight, "failing": 2, "drops": drops}
        )

    def history(self):
        incidents = self.draw_tuple(self.incident, 1, MAX_INCIDENTS)
        seed = self.integer(0, 1000)
        return History(incidents, seed, blind=self.choose(False, True), lingers=self.choose(False, True))

    def incident(self):
        kind, after = self.choose_weighted(self.incidents), self.choose(*range(10), *range(30))
        if kind is Crash:
            return Crash(after, executor=self.choose(False, False, True))
        if kind is Twice:
            return Twice(after, self.choose(0, 0, 0, 100, 2 * HOUR, MONTH))
        if kind in (Late, Pause):
            return kind(after, self.choose(100, 2 * HOUR, MONTH))
        if kind is Notify:
            name, flow, deadline = self.choose(*NAMES), self.choose(0, 0, 1, 2), self.choose(None, None, -1, 1)
            return Notify(after, name, flow, deadline, self.choose(None, None, "first", "first", "second"))
        if kind is Cancel:
            return Cancel(after, self.choose(0, 0, 1, 2))
        if kind is Requeue:
            return Requeue(after, self.choose(0, 1, 2), repair=self.choose(True, False))
        if kind is Deploy and self.choose(False, True):
            return Deploy(self.choose(0, after), between_attempts=True)
        return kind(after)

    def draw_tuple(self, draw_one, minimum, maximum):
        values = []
        while len(values) < minimum or (len(values) < maximum and self.integer(0, maximum)):
            values.append(draw_one())
        return tuple(values)

    def choose(self, *values):
        return values[self.integer(0, len(values) - 1)]

    def choose_weighted(self, weights):
        return self.choose(*(value for value, weight in weights.items() for _ in range(weight)))


def _without(weights, *kinds):
    return {kind: weight for kind, weight in weights.items() if kind not in kinds}
