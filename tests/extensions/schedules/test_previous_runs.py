"""Whole workers, and the previous runs of schedules. ``check_schedule_overlap.py`` has the table of all states."""

import importlib
import signal
import time
from datetime import UTC, datetime

import pytest

from postroom import Run, Tick, flow, notify_flow, queue_json_publish
from postroom.base.policy.overlap import MAX_UNKNOWN, RunState, must_wait
from postroom.base.policy.report import MAX_RUNNING
from postroom.base.wire.tick_ids import tick_id
from postroom.brokers.reported_events import reported_unfinished
from postroom.core.runtime.runtime import broker
from postroom.extensions.results.flow_rows import require_flow_rows

pytestmark = pytest.mark.usefixtures("own_registry")

SCHEDULED = "tests.apps.user_schedules"
PERIODIC_FLOW = "tests.apps.periodic_flow"


def test_the_wait_on_unknown_is_bounded_and_begins_when_the_run_was_last_seen():
    now = 10 * MAX_UNKNOWN
    assert must_wait(RunState.UNKNOWN, now, due=now - 1, last_seen=0)
    assert must_wait(RunState.UNKNOWN, now, due=0, last_seen=now - 1)
    assert not must_wait(RunState.UNKNOWN, now, due=0, last_seen=now - MAX_UNKNOWN)


def test_workers_name_all_that_they_hold_or_have_delayed(simulated):
    app = importlib.import_module(SCHEDULED)
    crowded = app.JOBS["crowded"]
    retrying = crowded.with_options(job_id=tick_id("sync", datetime.now(UTC))).enqueue(app.UNREACHABLE)
    held = crowded.enqueue_many([(7,)] * (MAX_RUNNING + 10))
    worker = simulated.consumer("--queue", "crowded", app=SCHEDULED)
    simulated.until(lambda: len(simulated.ns("begin")) == 3 and not broker().figures("crowded").ready)
    unfinished = reported_unfinished(broker(), "crowded")
    assert (unfinished.ids, unfinished.others) == ({retrying, *held}, RunState.ENDED)

    worker.send_signal(signal.SIGSTOP)
    assert reported_unfinished(broker(), "crowded").others is RunState.UNKNOWN
    worker.send_signal(signal.SIGCONT)
    simulated.open_gate()


def test_a_periodic_flow_waits_for_its_previous_run(simulated):
    app = importlib.import_module(PERIODIC_FLOW)
    simulated.consumer("--all", app=PERIODIC_FLOW)
    time.sleep(50)
    figures = broker().figures("review")
    assert len(simulated.ns("begin")) == 1
    assert figures.ready + figures.delayed + figures.in_hand == 1
    (waiting,) = require_flow_rows(broker(), "review").live_flows("review@")
    notify_flow(app.review, waiting, "approved")
    simulated.until(lambda: len(simulated.ns("begin")) == 2, 30)


def test_a_periodic_flow_gets_the_default_of_its_only_parameter(postroom):
    @flow(every="5m")
    def clean_up(run: Run, days: int = 30) -> int:
        return days

    scheduled = queue_json_publish(clean_up, Tick(datetime.now(UTC)))
    assert clean_up.result(scheduled) == 30
    assert clean_up.result(clean_up.enqueue(7)) == 7
