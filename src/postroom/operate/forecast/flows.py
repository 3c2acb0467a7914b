"""Tries the unfinished flows of one queue."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NoReturn

from postroom.base.wire.flow_queues import QueueRole
from postroom.core.runtime.runtime import current
from postroom.extensions.flows.record import StoredFlow
from postroom.extensions.flows.rehearsal import Rehearsal
from postroom.extensions.results.results import ResultRow

from .calls import CallTrial
from .report import Fault, Obstacle

REPLAY_TIMEOUT: Final = 30.0
"""Seconds after which a replay is given up, together with the remaining ones of its queue."""


class _ReplayTimedOut(BaseException):
    """Interrupts a flow's function, past its ``except Exception``."""


class FlowTrial:
    """Decodes the arguments of a queue's flows, and replays their checkpoints."""

    def __init__(self, queue: str, calls: CallTrial) -> None:
        self._queue = queue
        self._calls = calls
        assignment = current().registry.assignments.get(queue)
        is_flow = assignment is not None and assignment.role is QueueRole.FLOW
        self._rehearsal = Rehearsal(assignment.target) if assignment is not None and is_flow else None
        self._has_timed_out = False

    def find_obstacle(self, stored: StoredFlow, rows: list[ResultRow]) -> Obstacle | None:
        """Returns why a worker could not continue the flow with these rows, or None."""
        if self._rehearsal is None:
            return Obstacle(self._queue, self._queue, Fault.JOB_GONE)
        if stored.record.event is None:
            return self._not_replayed("release 0.2 has stored it without its arguments")
        replay = partial(self._replay, self._rehearsal, stored, rows)
        return self._calls.find_obstacle(self._queue, stored.record.event, then=replay)

    def _replay(
        self, rehearsal: Rehearsal, stored: StoredFlow, rows: list[ResultRow], payload: Any
    ) -> Obstacle | None:
        objection = None
        if not self._has_timed_out:
            with self._time_limit():
                objection = rehearsal.replay(stored, rows, payload)
        if self._has_timed_out:
            return self._not_replayed(f"a replay of this flow's function has not ended within {REPLAY_TIMEOUT:g} s")
        if objection is None:
            return None
        fault = Fault.FLOW_CHANGED if objection.is_certain else Fault.NOT_REPLAYED
        return Obstacle.with_error(self._queue, self._queue, fault, objection.error, objection.step)

    def _not_replayed(self, reason: str) -> Obstacle:
        return Obstacle(self._queue, self._queue, Fault.NOT_REPLAYED, reason)

    @contextmanager
    def _time_limit(self) -> Iterator[None]:
        """Interrupts the block after ``REPLAY_TIMEOUT``. Only the main thread can be interrupted."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        previous_handler = signal.signal(signal.SIGALRM, self._interrupt)
        previous_timer = signal.setitimer(signal.ITIMER_REAL, REPLAY_TIMEOUT)
        try:
            yield
        except _ReplayTimedOut:
            pass
        finally:
            signal.setitimer(signal.ITIMER_REAL, *previous_timer)
            signal.signal(signal.SIGALRM, previous_handler)

    def _interrupt(self, *_: object) -> NoReturn:
        self._has_timed_out = True
        raise _ReplayTimedOut
