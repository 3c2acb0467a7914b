"""The worker's CPU time for an empty job with an option, to that for a plain job."""

import json
import os
from functools import partial
from typing import Any

from benchmarks.speed.features.backlogs import PLAIN_BACKLOG, compare_with_plain
from benchmarks.speed.features.trial import Row, Trial

CUSTOMERS = 100


def compare(trial: Trial, options: dict[str, Any], goal: float | None, backlog: int) -> None:
    os.environ["OPTIONS"] = json.dumps(options)
    from benchmarks.apps.features import options as app

    def fill(job: Any, numbers: range) -> None:
        job.enqueue_many([(number, number % CUSTOMERS) for number in numbers])

    feature = partial(fill, app.with_option)
    compare_with_plain(trial, app.__name__, feature, partial(fill, app.plain), goal=goal, backlog=backlog)


def _row(options: dict[str, Any], goal: float | None = None, backlog: int = PLAIN_BACKLOG) -> Row:
    return Row(partial(compare, options=options, goal=goal, backlog=backlog), brokers=("sqlite", "postgresql"))


ROWS = {
    "rate": _row({"rate": "5000/s"}, goal=8),
    "limit": _row({"limit": 8}),
    "limit-by": _row({"limit": 2, "limit_by": "customer"}),
    "fair-by": _row({"fair_by": "customer"}),
    "order-by": _row({"order_by": "customer"}),
    "unique-by": _row({"unique_by": "number"}, goal=3),
    "keep-results": _row({"keep_results": 60}, goal=3),
    "once": _row({"once": True}, goal=12, backlog=500),
}
