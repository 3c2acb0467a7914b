"""The programs of flows. A publisher draws one and sends it as the payload, and the flow interprets it."""

from collections.abc import Iterator
from random import Random
from typing import Literal

from msgspec import Struct

SYNC, ASYNC = "sync-flow", "async-flow"
FLOW_QUEUES = (SYNC, ASYNC)
MAX_ATTEMPTS = 10
TIMED_OUT = "timed out"
"""What a flow's result has in the place of a notification that did not come."""

Place = tuple[int, ...]
"""The index of an operation in its program. In a child flow, the child's own index precedes it."""
COMPENSATION = 99
"""The index of the step that a cancelled flow runs."""


class FlowLoad(Struct, kw_only=True):
    """How a round's flows are declared and drawn. ``timeout`` is that of their waits. The fields after it are
    probabilities."""

    concurrency: int = 4
    timeout: float = 2.0
    transactions: float = 0.0
    failing: float = 0.0
    cancelled: float = 0.0


class Operation(Struct, omit_defaults=True):
    """One call of a method of ``Run``.

    ``seconds`` is the duration of a step or a sleep, or the timeout of a wait. A step with ``trouble`` fails the
    first time, buries itself until its flow is requeued, or gives up, in which case the flow catches StepFailed. In a
    parallel step, only the last of the ``items`` has trouble. ``queue`` and ``operations`` are those of a child flow.
    """

    kind: Literal["step", "each", "child", "sleep", "wait", "restart"]
    seconds: float = 0.0
    once: bool = False
    trouble: Literal["", "fails", "buries", "gives up"] = ""
    items: int = 0
    queue: str = ""
    operations: list[Operation] = []


class Step(Struct, frozen=True, omit_defaults=True):
    """Identifies a step. ``flow`` is the id of the published flow, even in its child. An inline step has item 0."""

    flow: str
    place: Place
    item: int = 0

    @property
    def name(self) -> str:
        """The step's result, and the name of its effect."""
        return f"{self.flow}:{'.'.join(map(str, self.place))}" + (f"#{self.item}" if self.item else "")


def draw_load(chance: Random) -> FlowLoad:
    return FlowLoad(
        concurrency=chance.choice((4, 1, 8)),
        timeout=chance.choice((1.0, 6.0, 2.0, 2.0)),
        transactions=chance.choice((0, 0.5, 0.5, 1)),
        failing=chance.choice((0.15, 0, 0.15)),
        cancelled=chance.choice((0, 0.25, 0.25)),
    )


def draw_program(chance: Random, load: FlowLoad, may_bury: bool, child: bool = False) -> list[Operation]:
    """Draws the operations of a flow. The last one is exactly once, so its effect shows that the flow got there."""
    kinds = ["step", "step", "step", "each", "sleep", "restart"] + ([] if child else ["child", "wait", "wait"])
    operations = []
    for kind in chance.choices(kinds, k=chance.randint(1, 3 if child else 7)):
        operation = Operation(kind)
        if kind in ("step", "each"):
            operation.once = chance.random() < 0.4
            # On SQLite, a transaction locks the whole database.
            operation.seconds = chance.choice((0.0, 0.01, 0.03) if operation.once else (0.0, 0.01, 0.1, 0.4))
            operation.items = chance.randint(1, 4) if kind == "each" else 0
            if chance.random() < load.failing:
                operation.trouble = chance.choice(["fails", "gives up"] + ["buries"] * may_bury)
        elif kind == "child":
            operation.queue = chance.choice(FLOW_QUEUES)
            operation.operations = draw_program(chance, load, may_bury, child=True)
        elif kind == "sleep":
            operation.seconds = chance.choice((0.1, 0.5))
        elif kind == "wait":
            operation.seconds = load.timeout
            if sum(each.kind == "wait" for each in operations) == 2:  # more of them would prolong the round
                continue
        operations.append(operation)
    return [*operations, Operation("step", once=True)]


def walk(operations: list[Operation], within: Place = ()) -> Iterator[tuple[Place, Operation]]:
    """Yields the operations of a program and of its children, in the order in which they run."""
    for index, operation in enumerate(operations):
        yield (*within, index), operation
        yield from walk(operation.operations, (*within, index))


def steps_of(flow: str, place: Place, operation: Operation) -> list[Step]:
    """Returns the steps of one operation. Those of a child flow belong to the child's operations."""
    if operation.kind == "step":
        return [Step(flow, place)]
    return [Step(flow, place, item) for item in range(1, operation.items + 1)]
