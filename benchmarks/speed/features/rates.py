"""How much of its stated rate a job with a backlog reaches, in a worker without options."""

import os
import time
from collections.abc import Sequence
from functools import partial

from benchmarks.speed.features.trial import Row, Trial
from benchmarks.speed.losses import purge_backlog
from testbed.cases import BROKERS

WARM_UP_SECONDS = 2.0
"""The time in which the worker raises its concurrency. Its starts must keep to the rate too."""
WINDOW_SECONDS = 3.0
MAX_LEAD_SECONDS = 0.2
"""Seconds by which jobs may start earlier than the rate allows. A worker makes up for 0.12 s of late starts, and
a job reads the clock a moment after it has started."""


def reach(trial: Trial, rate: int, job_seconds: float) -> None:
    os.environ["RATE"] = str(rate)
    from benchmarks.apps.features import rates as app

    window = 1.0 if trial.short else WINDOW_SECONDS
    backlog = int(rate * (WARM_UP_SECONDS + window + 2))
    app.call_partner.enqueue_many([(job_seconds,)] * backlog)
    with trial.worker(app.__name__):
        trial.await_jobs(lambda: len(trial.here.effects()), 1)
        time.sleep(WARM_UP_SECONDS + window)
    starts = sorted(map(float, trial.here.effects()))
    purge_backlog(trial.here, ["call_partner"], expected=backlog - len(starts))

    began = starts[0] + WARM_UP_SECONDS
    reached = sum(began <= start < began + window for start in starts) / window
    trial.result.note(jobs_a_second=round(reached))
    trial.result.aim_at_least("ratio", reached / rate, 0.9)
    trial.result.at_most("lead_seconds", longest_lead(starts, rate), MAX_LEAD_SECONDS)


def longest_lead(starts: Sequence[float], rate: float) -> float:
    """Returns the most seconds by which any run of consecutive starts was shorter than the rate allows."""
    longest = 0.0
    due = starts[0]
    for start in starts:
        longest = max(longest, due - start)
        due = max(due, start) + 1 / rate
    return longest


ROWS = {
    "reach-500": Row(partial(reach, rate=500, job_seconds=0.01), BROKERS),
    "reach-2000": Row(partial(reach, rate=2000, job_seconds=0.0), BROKERS),
}
