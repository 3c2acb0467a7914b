"""What operators change at run time, and what they are told about it."""

import importlib
import time
from contextlib import closing

import pytest

from postroom.base.policy.checks import CheckState
from postroom.base.policy.controls import Control, Setting
from postroom.brokers.connect import connect
from postroom.core.runtime.runtime import broker
from postroom.operate import limits
from postroom.operate.events.move import move_events
from postroom.operate.health.listing import list_queues
from postroom.operate.health.problems import ProblemFinder

APP = "tests.apps.keyed_backlogs"
QUEUE = "per_tenant"


def change(key, **values):
    limits.change_limits(broker().controls, QUEUE, key, {Setting(name): value for name, value in values.items()})


def problems(queue=QUEUE):
    reported_problems = ProblemFinder(broker()).find_in_queues(list_queues(broker(), [queue], []))
    return {problem.state: problem for problem in reported_problems if problem.queue == queue}


@pytest.mark.medium
def test_a_paused_key_is_not_a_backlog_but_can_be_forgotten(simulated):
    app = importlib.import_module(APP)
    change("4711", paused=True)
    first, *_ = app.per_tenant.enqueue_many([(4711,)] * 300)
    simulated.consumer("--queue", QUEUE, app=APP)
    time.sleep(30)
    assert problems() == {}
    status = app.per_tenant.status(first)
    assert (status.phase, status.blocked_by, status.blocked_for) == ("ready", "key_pause", None)
    time.sleep(300)
    (problem,) = problems().values()
    assert (problem.state, problem.count) == (CheckState.OLD_KEY_PAUSE, 300)
    assert "4711" in problem.private
    assert "4711" not in problem.what + problem.remedy
    assert list_queues(broker(), [QUEUE], []).queues[0].figures.oldest is None


def test_a_retry_reports_the_hold_of_its_key_until_that_is_resumed(simulated):
    app = importlib.import_module(APP)
    job_id = app.per_tenant.enqueue(429)
    simulated.consumer("--queue", QUEUE, app=APP)
    time.sleep(10)
    status = app.per_tenant.status(job_id)
    assert (status.phase, status.blocked_by) == ("retrying", "key_hold")
    assert status.blocked_for == pytest.approx(86400, abs=15)
    assert [key.key for key in limits.read_limits(broker().controls, QUEUE, 5).keys if key.held_for] == ["429"]
    change("429", paused=None)
    assert app.per_tenant.status(job_id).blocked_by is None


@pytest.mark.medium
@pytest.mark.parametrize(
    ("queue", "key", "setting"), [("shared_quota", None, None), (QUEUE, None, "total_rate"), (QUEUE, "7", "rate")]
)
def test_a_low_rate_is_not_a_stall(simulated, queue, key, setting):
    app = importlib.import_module(APP)
    if setting:
        change(key, **{setting: "6/h"})
    getattr(app, queue).enqueue_many([(7,)] * 11)
    simulated.consumer("--queue", queue, app=APP)
    time.sleep(400)
    (problem,) = problems(queue).values()
    assert "start one job every 10 minutes" in problem.what
    assert list_queues(broker(), [queue], []).queues[0].time_to_clear == pytest.approx(6000)


def test_a_change_wins_over_one_from_a_fast_clock(simulated):
    importlib.import_module(APP)
    broker().controls.change([Control(QUEUE, "7", Setting.LIMIT, 5, "key", time.time() + 3600)])
    change("7", limit=9)
    assert limits.read_limits(broker().controls, QUEUE, 5).keys[0].limit == 9


@pytest.mark.medium
@pytest.mark.parametrize("queue", [QUEUE, "limited"])
def test_the_limits_of_former_keys_are_reported_and_can_be_removed(simulated, queue):
    importlib.import_module(APP)
    store = broker().controls
    store.change([Control(queue, key, Setting.LIMIT, 5, "region", time.time() + 60) for key in ("eu", "us")])
    limits.change_limits(store, queue, limits.find_key(store, queue, "eu"), {Setting.LIMIT: None})
    assert problems(queue)[CheckState.UNUSED_LIMITS].count == 1
    limits.remove_unused(store, queue)
    assert CheckState.UNUSED_LIMITS not in problems(queue)


def test_a_move_carries_all_controls_and_a_listing_is_bounded(tmp_path):
    with (
        closing(connect(f"sqlite:///{tmp_path}/old.db")) as old,
        closing(connect(f"sqlite:///{tmp_path}/new.db")) as new,
    ):
        old.controls.change([Control("q", str(key), Setting.LIMIT, 5, "key", 1.0) for key in range(1500)])
        old.controls.change([Control("q", "999", Setting.PAUSED, 1, "key", 1.0)])
        list(move_events(old, new, ["q"], 5, lambda _: None))
        assert len(new.controls.of_queue("q", 2000)) == 1501
        stored_limits = limits.read_limits(new.controls, "q", 2)
        assert ([key.key for key in stored_limits.keys], stored_limits.has_more_keys) == (["999", "0"], True)
