"""Runs the soak ``ordinary-day`` with fixed seeds, and tests its checker on hand-written days."""

import json
import math
import subprocess
import sys

import pytest

from postroom.base.settings import DEFAULT_GRACE
from soaks.ordinary_day.checker import MAX_IDLE, Consumer, Day, Event, Run, check
from soaks.ordinary_day.plan import Command
from testbed.scene import ROOT

WORKER = Command()
# Times are seconds since the start of the day.
EVENT_DUE = 10.0
END_OF_DAY = 100.0


def run_soak(seed, *flags):
    command = [sys.executable, "-m", "soaks", "ordinary-day", "--seed", str(seed), *flags]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["figures"]["events"] > 0


@pytest.mark.medium
@pytest.mark.parametrize(("broker", "seed"), [("memory", 4), ("memory", 5), ("rabbitmq", 4)])
def test_a_short_day_keeps_the_promises(broker, seed):
    run_soak(seed, "--short", "--row", broker)


@pytest.mark.slow
def test_a_day_with_jobs_of_twenty_minutes_keeps_the_promises():
    run_soak(seed=1)


def first_attempt(*, began, ended, outcome="done"):
    return Run(event="a", queue="mail", node="one", attempt=1, began=began, ended=ended, outcome=outcome)


def violated_rules(*runs, stop_requested=math.inf, **observed):
    """Checks a day with one worker and one event, and returns the names of the rules that ``runs`` violate."""
    consumer = Consumer(node="one", command=WORKER, started=0.0, stopped=stop_requested)
    event = Event(queue="mail", due=EVENT_DUE)
    day = Day(consumers={"one": consumer}, events={"a": event}, runs=list(runs), ended=END_OF_DAY, **observed)
    return list(check(day))


def test_the_checker_finds_an_event_that_waits_beside_a_free_slot():
    in_time = EVENT_DUE + MAX_IDLE / 2
    too_late = EVENT_DUE + MAX_IDLE * 2
    assert violated_rules(first_attempt(began=in_time, ended=in_time + 1)) == []
    assert violated_rules(first_attempt(began=too_late, ended=too_late + 1)) == ["free_slots"]


def test_the_checker_accepts_a_second_run_only_after_a_grace_period():
    interrupted = first_attempt(began=EVENT_DUE, ended=40.0, outcome="interrupted")
    repeated = first_attempt(began=interrupted.ended + 1, ended=interrupted.ended + 2)
    # If the worker was asked to stop any later than this, it has interrupted the job within its grace period.
    latest_stop = interrupted.ended - DEFAULT_GRACE
    assert violated_rules(interrupted, repeated, stop_requested=latest_stop) == []
    assert violated_rules(interrupted, repeated, stop_requested=latest_stop + 1) == ["run_once"]


def test_the_checker_accepts_a_suspicion_only_of_a_job_that_was_killed():
    suspicions = ["mail a is suspected of causing a crash, because its process crashed in an earlier attempt"]
    done = first_attempt(began=EVENT_DUE, ended=EVENT_DUE + 1)
    killed = first_attempt(began=EVENT_DUE, ended=EVENT_DUE + 1, outcome="killed")
    assert violated_rules(done, suspicions=suspicions) == ["suspects"]
    assert "suspects" not in violated_rules(killed, suspicions=suspicions)


def test_the_checker_accepts_a_dead_letter_only_of_a_job_that_has_hung():
    hung = Run(event="b", queue="hang", node="one", attempt=1, began=EVENT_DUE, ended=30.0, outcome="killed")
    done = first_attempt(began=EVENT_DUE, ended=EVENT_DUE + 1)
    assert violated_rules(done, hung, dead={"b": "hang"}) == []
    assert violated_rules(done, dead={"b": "hang"}) == ["dead_letters"]
    assert violated_rules(done, dead={"a": "mail"}) == ["dead_letters"]


def test_the_checker_finds_jobs_that_circulate():
    done = first_attempt(began=EVENT_DUE, ended=EVENT_DUE + 1)
    assert violated_rules(done, deliveries={"mail": 1}) == []
    assert violated_rules(done, deliveries={"mail": 2}) == ["deliveries"]
