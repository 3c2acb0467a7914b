"""Draws the programs of a round from its seed.

A program is one canvas. One of its tasks, the subject, ends in a drawn way, and all others succeed. If two tasks of
a chord could fail, the outcome would depend on which was first.
"""

from collections.abc import Iterator
from random import Random
from typing import Any

from msgspec import Struct

LIMIT = 1.5  # seconds. A task with a time limit waits until it has reached it.

ENDINGS: dict[str, dict[str, Any]] = {
    "returns": {},
    "returns_unserialisable": {},
    "is_replaced": {},
    "raises": {},
    "raises_expected": {},
    "raises_unpicklable": {},
    "raises_base_exception": {},
    "raises_cancelled_error": {},
    "raises_system_exit": {},
    "raises_keyboard_interrupt": {},
    "raises_memory_error": {},
    "ignores": {},
    "rejects": {},
    "requeues_once": {},
    "retries_once": {},
    "retries_always": {},
    "autoretries_always": {},
    "before_start_raises": {},
    "on_success_raises": {},
    "on_failure_raises": {},
    "on_retry_raises": {},
    "after_return_raises": {},
    "backend_fails_once": {},
    "backend_fails_twice": {},
    "soft_limit": {"soft_time_limit": LIMIT},
    "soft_limit_caught": {"soft_time_limit": LIMIT},
    "soft_limit_swallowed": {"soft_time_limit": LIMIT, "time_limit": LIMIT + 1},
    "hard_limit": {"time_limit": LIMIT},
    "expired": {"expires": "2001-01-01T00:00:00+00:00"},
    "revoked_before_publish": {},
    "revoked_after_publish": {},
    "terminated": {},
    "terminated_swallows_errors": {},
    "terminated_hangs": {},
    "terminated_returns": {},
    "killed_once": {},
    "killed_twice": {},
    "killed_after_success": {},
    "exits_once": {},
}
"""How a task can end, with the options of its call. ``app.py`` and ``client.py`` act them out."""

ONLY_ON_POSTROOM = ("raises_memory_error", "terminated_returns")
"""These would disturb the other programs on Celery's worker: the first stops it, and the second leaves a process
that has already handled SIGTERM. They are only checked for their final states."""

RACES = {"on_retry_raises": ("chain", "chord"), "backend_fails_once": ("chain",), "backend_fails_twice": ("chain",)}
"""After these endings, Celery's tracer both continues and fails such a canvas, so its outcome depends on timing."""

KINDS: dict[str, dict[str, Any]] = {
    "plain": {},
    "acks_late": {"acks_late": True},
    "reject_on_worker_lost": {"acks_late": True, "reject_on_worker_lost": True},
    "retry_on_worker_lost": {"retry_on_worker_lost": True},
}
"""The names of the application's tasks, with their options."""

BACKENDS = ("postroom", "db+sqlite", "disabled", "db+postgresql")

# In a chord, the last part is the body.
SHAPES: tuple[Any, ...] = (
    "task",
    ("chain", "task", "task", "task"),
    ("group", "task", "task"),
    ("chain", "task", ("group", "task", "task")),
    ("group", ("chain", "task", "task"), "task"),
    ("chord", "task", "task", "task"),
    ("chord", "task", "task", "task", "task"),
    ("chord", ("chain", "task", "task"), "task", "task"),
    ("chord", "task", "task", ("chain", "task", "task")),
    ("chain", "task", ("chord", "task", "task", "task")),
)


class Call(Struct, tag=True):
    """One task of a canvas. Celery calls an ``"inline"`` errback, and publishes a ``"queued"`` one."""

    id: str
    kind: str = "plain"
    ending: str = "returns"
    link: bool = False
    errback: str = ""

    def __str__(self) -> str:
        options = [self.ending, self.kind, "link" * self.link, self.errback and f"{self.errback} errback"]
        return f"{self.id}[{', '.join(each for each in options if each not in ('', 'plain', 'returns'))}]"


class Canvas(Struct, tag=True):
    primitive: str
    parts: list[Call | Canvas]

    def __str__(self) -> str:
        return f"{self.primitive}({', '.join(map(str, self.parts))})"


class Program(Struct):
    """The id of each of its tasks begins with its ``name`` and a full stop."""

    name: str
    canvas: Call | Canvas
    subject: Call


class Plan(Struct):
    seed: int
    backend: str
    track_started: bool
    programs: list[Program]


def draw(seed: int, broker: str) -> Plan:
    """Returns a round with one program for each ending. Consecutive seeds take the result backends in turn."""
    random = Random(seed)
    backend = BACKENDS[seed % len(BACKENDS)]
    if backend == "postroom" and broker == "rabbitmq":  # it would need an application with a database
        backend = "db+sqlite"
    programs = []
    for number, ending in enumerate(random.sample(list(ENDINGS), len(ENDINGS))):
        name = f"p{number}"
        avoided = [*RACES.get(ending, ()), *["chord"] * (backend == "disabled")]
        shapes = [shape for shape in SHAPES if not any(primitive in str(shape) for primitive in avoided)]
        canvas = _fill(random.choice(shapes), iter([f"{name}.{letter}" for letter in "abcdefgh"]), random)
        subject = random.choice(calls_of(canvas))
        subject.ending = ending
        programs.append(Program(name, canvas, subject))
    return Plan(seed, backend, random.random() < 0.5, programs)


def calls_of(canvas: Call | Canvas) -> list[Call]:
    return [canvas] if isinstance(canvas, Call) else [call for part in canvas.parts for call in calls_of(part)]


def waiting_for(program: Program, primitive: str) -> list[str]:
    """Returns the ids of the tasks that follow the subject in a ``"chain"``, or in the body of its ``"chord"``."""
    node, waiting = program.canvas, []
    while isinstance(node, Canvas):
        index = next(index for index, part in enumerate(node.parts) if program.subject in calls_of(part))
        if node.primitive == primitive:
            later = node.parts[index + 1 :]
            waiting += later[-1:] if primitive == "chord" else later
        node = node.parts[index]
    return [call.id for part in waiting for call in calls_of(part)]


def _fill(shape: Any, ids: Iterator[str], random: Random) -> Call | Canvas:
    if shape != "task":
        return Canvas(shape[0], [_fill(part, ids, random) for part in shape[1:]])
    return Call(
        next(ids),
        kind=random.choice(list(KINDS)),
        ending="retries_once" if random.random() < 0.1 else "returns",
        link=random.random() < 0.5,
        errback=random.choice(["", "inline", "inline", "queued"]),
    )
