"""Compares the worker's CPU time for a job with that for a plain job.

Both run as backlogs in the same worker. The time of a database server is not counted.
"""

import time
from collections.abc import Callable
from functools import partial

from benchmarks.speed.features.trial import Timer, Trial

PLAIN_BACKLOG = 3000
WARM_UP_JOBS = 100
SETTLE_SECONDS = 0.15
"""The time that the worker gets for its acknowledgements after the last job."""
IDLE_SHARE = 0.05
"""The share of a core below which a worker has settled its jobs."""

Fill = Callable[[range], object]
"""Enqueues a job for each number. The job records its number."""


def compare_with_plain(
    trial: Trial, app: str, feature: Fill, plain: Fill, *, goal: float | None, backlog: int
) -> None:
    with trial.worker(app) as worker_cpu:

        def cost(fill: Fill, jobs: int) -> float:
            (trial.here.folder / "effects").write_text("")
            began = worker_cpu()
            fill(range(jobs))
            trial.await_jobs(lambda: len(set(trial.here.effects())), jobs)
            return (_cpu_when_settled(worker_cpu) - began) / jobs

        cost(feature, WARM_UP_JOBS)
        cost(plain, WARM_UP_JOBS)
        feature_cost = partial(cost, feature, trial.size(backlog))
        plain_cost = partial(cost, plain, trial.size(PLAIN_BACKLOG))
        trial.compare(feature_cost, plain_cost, goal=goal, most=3, seconds=3.5)


def _cpu_when_settled(worker_cpu: Timer) -> float:
    """Returns the worker's CPU seconds once it is idle. The deadline of the row limits the wait."""
    while True:
        before = worker_cpu()
        time.sleep(SETTLE_SECONDS)
        after = worker_cpu()
        if after - before < IDLE_SHARE * SETTLE_SECONDS:
            return after
