"""The worker's CPU time for an empty job with an option, to that for a plain job.

Both run as backlogs in the same worker. The time of a database server is not counted.
"""

import json
import os
import time
from functools import partial
from typing import Any

from benchmarks.speed.features.trial import Row, Trial

BACKLOG = 3000
CUSTOMERS = 100
WARM_UP_JOBS = 100
SETTLE_SECONDS = 0.15
"""The time that the worker gets for its acknowledgements after the last job."""


def compare(trial: Trial, options: dict[str, Any], goal: float | None, backlog: int) -> None:
    os.environ["OPTIONS"] = json.dumps(options)
    from benchmarks.apps.features import options as app

    with trial.worker(app.__name__) as worker_cpu:

        def cost(job: Any, jobs: int) -> float:
            (trial.here.folder / "effects").write_text("")
            began = worker_cpu()
            job.enqueue_many([(number, number % CUSTOMERS) for number in range(jobs)])
            trial.await_jobs(lambda: len(set(trial.here.effects())), jobs)
            time.sleep(SETTLE_SECONDS)
            return (worker_cpu() - began) / jobs

        cost(app.with_option, WARM_UP_JOBS)
        cost(app.plain, WARM_UP_JOBS)
        feature = partial(cost, app.with_option, trial.size(backlog))
        baseline = partial(cost, app.plain, trial.size(BACKLOG))
        trial.compare(feature, baseline, goal=goal, most=3, seconds=3.5)


def _row(options: dict[str, Any], goal: float | None = None, backlog: int = BACKLOG) -> Row:
    return Row(partial(compare, options=options, goal=goal, backlog=backlog), brokers=("sqlite", "postgresql"))


ROWS = {
    "rate": _row({"rate": "5000/s"}, goal=8),
    "limit": _row({"limit": 8}),
    "limit-by": _row({"limit": 2, "limit_by": "customer"}),
    "fair-by": _row({"fair_by": "customer"}),
    "order-by": _row({"order_by": "customer"}),
    "unique-by": _row({"unique_by": "number"}, goal=3),
    "keep-results": _row({"keep_results": 60}, goal=3),
    "once": _row({"once": True}, backlog=500),
}
