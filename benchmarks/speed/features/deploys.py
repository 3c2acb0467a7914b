"""``postroom check deploy`` on much stored work, while a worker runs."""

import json
import sys
import time
from datetime import UTC, datetime

from benchmarks.speed.features.trial import Row, Trial
from testbed.result import progress

APP = "benchmarks.apps.features.deploys"
CALLS = 100_000
FLOWS = 10_000
MAX_SECONDS = 60
MAX_GROWTH = 30
"""Megabytes by which the check's memory may exceed that of a check with nothing to read."""

PRINT_PEAK_MEMORY = """
import resource, subprocess, sys

subprocess.run(sys.argv[1:], check=True)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""
"""Starts the check from a small process, because Linux counts the parent's memory into a child's peak."""


def check_deploy(trial: Trial) -> None:
    """The seconds for 100,000 waiting calls and 10,000 unfinished flows, and the memory beyond that for none."""
    from benchmarks.apps.features.deploys import fulfil, remind

    calls, flows = trial.size(CALLS), trial.size(FLOWS)
    _, idle_megabytes, _ = _run_check(trial)
    fulfil.enqueue_many(range(flows))
    with trial.worker(APP):
        trial.await_jobs(lambda: len(trial.here.effects()), flows)
        due = datetime.now(UTC)
        # The worker runs 20 of these a second meanwhile, so there are a few more.
        remind.enqueue_many((customer, "Your order", due) for customer in range(calls + 20 * 2 * MAX_SECONDS))
        seconds, megabytes, checked = _run_check(trial)
    trial.result.at_least("calls", checked["waiting call"], calls)
    trial.result.at_least("flows", checked["unfinished flow"], flows)
    trial.result.aim_at_most("seconds", seconds, MAX_SECONDS)
    trial.result.aim_at_most("extra_megabytes", megabytes - idle_megabytes, MAX_GROWTH)
    progress(f"{trial.name}: {seconds:.1f} s, and {megabytes - idle_megabytes:.0f} MB more than for no work")


def _run_check(trial: Trial) -> tuple[float, float, dict[str, int]]:
    """Returns the seconds, the peak memory in megabytes, and the counts of the work that was checked."""
    command = [sys.executable, "-m", "postroom", "check", "deploy", "--json", "--app", APP]
    began = time.monotonic()
    output = trial.python("-c", PRINT_PEAK_MEMORY, *command)
    report, kilobytes = output.splitlines()
    return time.monotonic() - began, int(kilobytes) / 1024, json.loads(report)["checked"]


ROWS = {"check-deploy": Row(check_deploy, brokers=("sqlite", "postgresql"), deadline=600.0)}
