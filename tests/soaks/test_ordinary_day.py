"""Seeded days of the soak ``ordinary-day``, and its checker."""

import json
import subprocess
import sys

import pytest

from soaks.ordinary_day.checker import Consumer, Day, Event, Run, check
from soaks.ordinary_day.plan import Command
from testbed.scene import ROOT


def play(seed, *flags):
    command = [sys.executable, "-m", "soaks", "ordinary-day", "--seed", str(seed), *flags]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert json.loads(ended.stdout)["figures"]["events"] > 0


@pytest.mark.medium
@pytest.mark.parametrize("seed", [4, 5])
def test_a_short_day_keeps_the_promises(seed):
    play(seed, "--short")


@pytest.mark.slow
def test_a_day_with_jobs_of_twenty_minutes_keeps_the_promises():
    play(1)


def broken(*runs, stopped=1000.0):
    consumer = Consumer("one", Command(is_worker=True), started=0.0, stopped=stopped)
    return list(check(Day({"one": consumer}, {"a": Event("mail", due=10.0)}, list(runs), ended=100.0)))


def test_the_checker_finds_an_event_that_waits_beside_a_free_slot():
    assert broken(Run("a", "mail", "one", 1, 12.0, 13.0, "done")) == []
    assert broken(Run("a", "mail", "one", 1, 30.0, 31.0, "done")) == ["free_slots"]


def test_the_checker_accepts_a_second_run_only_after_a_grace_period():
    runs = Run("a", "mail", "one", 1, 10.0, 40.0, "interrupted"), Run("a", "mail", "one", 1, 41.0, 42.0, "done")
    assert broken(*runs, stopped=15.0) == []
    assert broken(*runs, stopped=20.0) == ["run_once"]
