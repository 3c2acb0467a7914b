"""``advance`` and the simulated worker run the same jobs at the same times, for plans that a seed generates."""

import importlib
import json
import random
import sys
import time
from collections import defaultdict

import pytest
import time_machine

from postroom import notify_flow
from postroom.core.runtime import runtime
from postroom.testing.room import open_room
from testbed.simulator.system import EPOCH
from tests.core.consumer.simulated import under_worker
from tests.long_runs import size

APP = "tests.apps.timed_jobs"
START = EPOCH + 15
STEPS = 16
STEP = 10
TOLERANCE = 2.0
"""Seconds that a worker may differ by, because it polls and adds jitter. No two causes in a plan are that close."""


def follow_plan(seed, wait_until):
    """Makes random calls at every step. ``wait_until`` lets the time pass."""
    app = importlib.import_module(APP)
    chance = random.Random(seed)
    flows = []

    def seconds():
        return chance.randrange(0, 50, STEP) + 3

    for step in range(STEPS):
        wait_until(START + step * STEP)
        for kind in chance.sample(range(9), 3):
            name = f"call {kind} of step {step}"
            match kind:
                case 0:
                    app.plain.with_options(delay=seconds()).enqueue(name)
                case 1:
                    app.plain.with_options(delay=seconds(), expires=28).enqueue(name)
                case 2:
                    app.chain.enqueue(name, [seconds(), seconds()])
                case 3:
                    app.failing.enqueue(name)
                case 4:
                    app.postponed.enqueue(name, seconds())
                case 5:
                    app.debounced.enqueue(chance.choice("ab"))
                case 6:
                    flows.append(f"flow-{step}")
                    app.waiting.with_options(job_id=flows[-1]).enqueue(name, seconds(), seconds())
                case 7 if flows:
                    notify_flow(app.waiting, flows.pop(), "go")
                case 8:
                    schedule = chance.choice(["first schedule", "second schedule"])
                    app.schedules.set(schedule, app.plain, {"name": schedule}, every=chance.choice([20, 40]))
    wait_until(START + STEPS * STEP + 90)


def times_by_name(runs):
    times = defaultdict(list)
    for run in runs:
        times[run["name"]].append(run["time"] - START)
    return times


@pytest.fixture
def advanced(seed, tmp_path_factory, monkeypatch):
    """The times at which ``advance`` runs the seed's plan."""
    folder = tmp_path_factory.mktemp("advanced")
    monkeypatch.setenv("STAGE_FOLDER", str(folder))
    monkeypatch.delitem(sys.modules, APP, raising=False)
    snapshot = runtime.swap(runtime.current().copy())
    try:
        with open_room() as room, time_machine.travel(EPOCH, tick=False) as clock:

            def wait_until(moment):
                room.advance(moment - time.time(), raises=False)
                clock.move_to(moment)

            follow_plan(seed, wait_until)
    finally:
        runtime.swap(snapshot)
        sys.modules.pop(APP, None)
    return times_by_name(map(json.loads, (folder / "effects").read_text().splitlines()))


@pytest.mark.medium
@under_worker
@pytest.mark.parametrize("seed", range(size(2, 40)))
def test_the_same_jobs_run_at_the_same_times(simulated, advanced, seed):
    simulated.consumer(app=APP)
    follow_plan(seed, lambda moment: time.sleep(moment - time.time()))
    worked = times_by_name(simulated.effects("ran"))
    assert len(worked) > STEPS
    assert worked.keys() == advanced.keys()
    for name, times in worked.items():
        assert advanced[name] == pytest.approx(times, abs=TOLERANCE), f"{name}: {advanced[name]} and {times}"
