"""Fault mode: simulates at random what brokers and crashes can do to an event."""

import inspect
import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ContextDecorator
from types import TracebackType
from typing import Any, ClassVar

from msgspec import Struct

from postroom.errors import PostroomError

MAX_TRIES = {"twice": 1, "out_of_order": 3, "late": 1, "crashed": 2}
"""How often each fault is tried on one event, so that a drain ends even if the probability is 1."""


class FaultCounts(Struct):
    """The simulated faults: how many events came ``twice``, ``out_of_order`` and ``late``, and how often an executor
    ``crashed`` (once for a whole batch). ``seed`` repeats them."""

    seed: int
    twice: int = 0
    out_of_order: int = 0
    late: int = 0
    crashed: int = 0


class Faults(ContextDecorator):
    """A context manager or decorator inside which drains simulate the faults of real brokers and crashes:

        with faults(twice=0.2, crash_after_effect=0.1) as dealt:
            postroom.drain()
            assert Account.objects.get().balance == 10, dealt

    Each fault is given as the probability, from 0 to 1, that a job meets it. The ``with`` statement gives the
    ``seed``, and the counts ``twice``, ``out_of_order``, ``late`` and ``crashed``.

    If a queue has ``order_by``, the order of each key is kept. Each job comes twice or late at most once, out of
    order at most three times, and crashes at most twice. Each step of a flow crashes at most once before its
    checkpoint. Faults never make a job a dead letter, or fail a step, and ``drain`` counts a job as ``done`` once.

    Args:
        twice: The job is delivered again after it was done; to a ``BatchWorker`` perhaps twice in one batch.
        out_of_order: Later jobs of its queue come first.
        late: It comes up to 10 minutes later. The drain's clock jumps.
        crash_after_effect: The process dies after the function has returned. The job comes again: a single one later,
            a batch in halves. A new instance of a ``Worker`` class runs it, and ``stop`` of the old one is not
            called. A step of a flow crashes with the same probability before its result is stored, and runs again
            unless it runs ``once``.
        seed: Repeats the faults of another run. Without it they are random, and a failing test shows the seed.

    Raises:
        ValueError: A probability is out of range, or all are 0.
    """

    active: ClassVar[Faults | None] = None  # whose ``with`` statement runs

    def __init__(
        self,
        *,
        twice: float = 0.0,
        out_of_order: float = 0.0,
        late: float = 0.0,
        crash_after_effect: float = 0.0,
        seed: int | None = None,
    ) -> None:
        chances = {"twice": twice, "out_of_order": out_of_order, "late": late, "crashed": crash_after_effect}
        for name, chance in chances.items():
            if not 0 <= chance <= 1:
                raise ValueError(f"{'crash_after_effect' if name == 'crashed' else name} is {chance}; give 0 to 1")
        if not any(chances.values()):
            raise ValueError("faults() simulates nothing: give at least one fault a probability above 0")
        self._chances = chances
        self._seed = seed

    def __enter__(self) -> FaultCounts:
        """Makes drains simulate faults, and returns the counts. Raises PostroomError inside another ``faults``."""
        if Faults.active is not None:
            raise PostroomError("faults are already simulated: leave the first `with faults(…)` before the next")
        self.dealt = FaultCounts(random.randrange(1_000_000) if self._seed is None else self._seed)
        self.dice = random.Random(self.dealt.seed)
        self._tries: Counter[tuple[str, str, str, str | None]] = Counter()
        self.done: set[tuple[str, str]] = set()  # queue and id of each event that is done
        Faults.active = self
        return self.dealt

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Ends the simulation. Stores the counts and the seed in ``latest``, and adds them to an exception as a
        note."""
        global latest
        Faults.active = None
        latest = f"by postroom.testing.faults: {self.dealt}; with seed={self.dealt.seed} you get the same again"
        if error is not None:
            error.add_note(latest)

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        """Decorates a plain function. Raises TypeError for other functions, whose body would run outside."""
        if not inspect.isfunction(function) or inspect.iscoroutinefunction(function):
            raise TypeError("faults() decorates synchronous functions; in an async one use `with faults(…):`")
        return super().__call__(function)

    def deal(self, fault: str, queue: str, events: Sequence[str], step: str | None = None) -> bool:
        """Returns, at random, whether ``fault`` strikes these events of ``queue`` now, and counts it if so. With a
        ``step``, it strikes that step. It is tried ``MAX_TRIES`` times on an event, and once on a step."""
        keys = [(fault, queue, event, step) for event in events]
        max_tries = MAX_TRIES[fault] if step is None else 1
        if self._chances[fault] == 0 or any(self._tries[key] >= max_tries for key in keys):
            return False
        self._tries.update(keys)
        if self.dice.random() >= self._chances[fault]:
            return False
        setattr(self.dealt, fault, getattr(self.dealt, fault) + 1)
        return True


latest = ""
"""The faults of the last ``with faults(…)`` that has ended, as text."""


faults = Faults
"""In lower case, as Python's own context managers are."""


def forget_latest() -> None:
    global latest
    latest = ""
