"""The backoff of a failed run does not delay its schedule."""

import importlib
import math
import time

import pytest

from postroom.base.schedules.schedule_header import until_next_run
from postroom.base.wire import headers as h
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.core.runtime.runtime import broker

pytestmark = pytest.mark.usefixtures("own_registry")

APP = "tests.apps.failing_schedules"
OTHER_KINDS = ["by_cron", "at_run_time", "in_a_step", "in_a_parallel_step"]


@pytest.mark.parametrize(
    "queue", ["by_interval", *(pytest.param(kind, marks=pytest.mark.medium) for kind in OTHER_KINDS)]
)
def test_a_schedule_runs_at_its_next_time_after_an_outage(simulated, queue):
    app = importlib.import_module(APP)
    if queue == "at_run_time":
        app.schedules.set("sync", app.at_run_time, every=app.PERIOD)
        simulated.consumer("--queue", SCHEDULES, app=APP)
    simulated.consumer("--queue", queue, app=APP)
    simulated.until(lambda: simulated.ns("failed"), 2 * app.PERIOD)
    time.sleep(2 * app.PERIOD + 2)
    assert len(simulated.ns("failed")) >= 3, "a retry has waited beyond the next time"
    simulated.open_gate()
    simulated.until(lambda: simulated.ns("succeeded"), app.PERIOD + 2)
    assert not simulated.dead(queue)


@pytest.mark.medium
def test_several_workers_make_up_for_every_time_of_an_outage(simulated):
    app = importlib.import_module(APP)
    time.sleep(app.PERIOD - time.time() % app.PERIOD)  # Both workers start before the first run.
    for _ in range(2):
        simulated.consumer("--queue", "each_time", app=APP)
    simulated.until(lambda: len(simulated.ns("failed")) >= 3, 4 * app.PERIOD)
    simulated.open_gate()
    times = list(range(simulated.ns("failed")[0], int(time.time()) // app.PERIOD + 2))
    simulated.until(lambda: simulated.ns("succeeded") == times, app.PERIOD + 20)


@pytest.mark.medium
def test_runs_that_delay_no_other_keep_their_backoff(simulated):
    app = importlib.import_module(APP)
    simulated.consumer("--queue", "each_time", app=APP)
    simulated.until(lambda: len(set(simulated.ns("failed"))) == 5, 6 * app.PERIOD)
    assert max(delay for delay, _ in broker().peek_delayed("each_time", 5)) > app.PERIOD


@pytest.mark.parametrize("header", ["", "often", "* * * * * Nowhere", "0 0 31 2 * UTC", -1, 0, 1e15, True])
def test_a_header_that_is_not_a_schedule_is_ignored(header):
    assert until_next_run({h.SCHEDULE: header}, time.time()) == math.inf
