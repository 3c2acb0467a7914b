"""Keeps a long flow in its worker while it waits briefly for a job, a child flow or the end of a sleep.

A flow that is suspended must be replayed, so a replay after each step would make its cost grow with the square of its
steps. A flow *lingers* instead: it keeps its event and its lease, and polls. That stores nothing, so after a crash it
resumes from its checkpoints like any running flow. Whenever it stops lingering, it is suspended as usual.

Its *patience* is a multiple of what a replay costs. So a short flow never lingers, and a wait that outlasts the
patience is long beside the replay that follows it. Meanwhile the flow offers its slot, and leaves when its consumer
finds that another event needs that slot or the flow's limit.
"""

import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from typing import Final
lazy import asyncio

from postroom.extend import Attempt
from postroom.extensions.results.results import ResultRow

from .journal import Journal
from .step_context import call_in_thread

type Operation[T] = Generator[float, None, T]
"""An operation of a flow that may linger. It yields the seconds for which its caller is to sleep."""

PATIENCE_PER_ROW: Final = 0.00025
"""Seconds of patience for each checkpoint and each result of an item. That is several times the cost of its
replay."""
ASYNC_FACTOR: Final = 4
"""An async flow has so many times the patience, because it replays each wait on another thread."""
MIN_ROWS: Final = 40
MAX_PATIENCE: Final = 1.0  # seconds
REMEMBERED_STEPS: Final = 32
"""A flow does not linger for a step if two of so many latest ones were slow."""
POLL_SHARE: Final = 0.25
"""The flow looks again after this share of the time that it has waited, within the following bounds in seconds."""
MIN_POLL_INTERVAL: Final = 0.002
MAX_POLL_INTERVAL: Final = 0.02


class Lingering:
    """The brief waits of one delivery. A wait's ``must_leave`` returns whether the flow has to give up its slot
    now."""

    def __init__(self, attempt: Attempt, journal: Journal, *, is_async: bool) -> None:
        self._attempt = attempt
        self._journal = journal
        self._patience_per_row = PATIENCE_PER_ROW * (ASYNC_FACTOR if is_async else 1)
        self._durations: deque[float] = deque(maxlen=REMEMBERED_STEPS)

    def note_duration(self, step: ResultRow, items: Sequence[ResultRow]) -> None:
        """Notes how long a parallel step has taken, also if an earlier delivery has waited for it."""
        self._durations.append(max(item.at for item in items) - step.at)

    def for_items(self, step: str, count: int, must_leave: Callable[[], bool]) -> Operation[bool]:
        """Waits for all items of a step, and returns whether the journal has their results now."""
        if sum(not self._is_brief(seconds) for seconds in self._durations) > 1:
            return False
        journal = self._journal
        has_ended = yield from self._until(lambda: journal.store.is_complete(journal.id, step, count), must_leave)
        return has_ended and journal.load_items(step, count)

    def for_time(self, until: float, must_leave: Callable[[], bool]) -> Operation[bool]:
        """Waits for the end of a sleep, in seconds since the epoch, and returns whether it is over."""
        if not self._is_brief(until - self._attempt.clock()):
            return False
        return (yield from self._until(lambda: self._attempt.clock() >= until, must_leave))

    @property
    def _patience(self) -> float:
        rows = len(self._journal.history.rows)
        return 0.0 if rows < MIN_ROWS else min(rows * self._patience_per_row, MAX_PATIENCE)

    def _is_brief(self, seconds: float) -> bool:
        return seconds <= self._patience / 2

    def _until(self, is_over: Callable[[], bool], must_leave: Callable[[], bool]) -> Operation[bool]:
        journal = self._journal
        patience = self._patience
        # In a test, nothing else runs meanwhile, and the clock jumps.
        if not journal.store.broker.other_processes:
            return False
        began = time.monotonic()
        while (waited := time.monotonic() - began) < patience and not self._attempt.offer_slot():
            self._attempt.restart_time_limit()
            yield min(max(MIN_POLL_INTERVAL, waited * POLL_SHARE), MAX_POLL_INTERVAL)
            has_ended = is_over()
            # This follows, so that a cancellation or a pause which came before the end keeps the flow from going on.
            journal.refresh()
            if (journal.record.cancellation and not journal.record.cancelled_at) or must_leave():
                return False
            if has_ended:
                return True
        return False


def complete[T](operation: Operation[T]) -> T:
    """Carries out an operation, and returns its result."""
    while not isinstance(outcome := _advance(operation), tuple):
        time.sleep(outcome)
    return outcome[0]


async def complete_async[T](operation: Operation[T]) -> T:
    """Does what ``complete`` does. It sleeps without a thread, which the awaited step may need."""
    while not isinstance(outcome := await call_in_thread(lambda: _advance(operation)), tuple):
        await asyncio.sleep(outcome)
    return outcome[0]


def _advance[T](operation: Operation[T]) -> float | tuple[T]:
    """Returns the seconds to sleep, or a tuple with the operation's result."""
    try:
        return next(operation)
    except StopIteration as end:
        return (end.value,)
