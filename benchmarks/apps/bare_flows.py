"""Plain jobs that make only the commits and deliveries of ``benchmarks.apps.short_flows``, and run no code of flows.

Their speed is the limit for those flows. Each commit inserts one small row, and concurrent jobs share it.
"""

from postroom import current_job, job
from postroom.extend import broker
from postroom.extensions.results.results import require_results
from postroom.extensions.results.states import StepState
from testbed.apps.record import record

from .short_flows import SLEEP


def commit(*names: str) -> None:
    rows = require_results(broker(), "bare")
    for name in names:
        rows.add(current_job().id, name, 0, StepState.DONE, "", b"1", 3600)


@job
def bare_empty(number: int) -> None:
    commit("claim", "end")
    record("ended", "ended")


@job
def bare_three_steps(number: int) -> None:
    commit("claim", "first", "second", "third", "end")
    record("ended", "ended")


@job
def bare_sleeping(number: int) -> None:
    commit("claim", "step", "deadline", "suspension")
    bare_after_sleep.with_options(delay=SLEEP).enqueue()


@job
def bare_after_sleep() -> None:
    commit("claim", "step", "end")
    record("ended", "ended")


@job
def bare_three_parallel(number: int) -> None:
    commit("claim", "reservation")
    bare_item.enqueue_many([(False,), (False,), (True,)])
    commit("publication", "suspension")


@job
def bare_item(is_last: bool) -> None:
    commit("result")
    if is_last:
        bare_empty.enqueue(0)


JOBS = {
    "empty": bare_empty,
    "three_steps": bare_three_steps,
    "sleeping": bare_sleeping,
    "three_parallel": bare_three_parallel,
}
