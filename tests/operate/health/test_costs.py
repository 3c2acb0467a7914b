"""Compares the costs that ``postroom queues`` shows with those of known jobs."""

import json
import re
import time

import msgspec
import pytest

from postroom.base.wire.message import Message, new_id
from postroom.core.consumer.recording.metrics_records import METRICS, Cost, Counts, MetricsRecord
from postroom.operate.health.costs import CostReader
from postroom.operate.health.periods import DAY, PERIODS
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage

in_both_pools = pytest.mark.parametrize(
    "flags", [pytest.param([], id="adaptive"), pytest.param(["--processes", "1", "--threads", "4"], id="fixed")]
)


@pytest.fixture
def stage(tmp_path):
    stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    stage.command = "worker"
    yield stage
    stage.end()


def run_queues(stage, *flags, status=0):
    process = stage.fork("-m", "postroom", "queues", *flags)
    assert process.wait(TIMEOUT) == status, stage.log(process)
    return stage.log(process)


def measure(stage, flags):
    """Runs all jobs, and returns the costs by queue, the highest CPU time first."""
    assert stage.consumer("--until-empty", *flags, app="tests.apps.costly").wait(TIMEOUT) == 0
    queues = json.loads(run_queues(stage, "--sort", "cpu", "--json"))["queues"]
    return {queue["queue"]: queue["cost"] for queue in queues}


def append_record(stage, counts, costs=None, *, age=0):
    record = MetricsRecord("host", 1, time.time() - age, counts, costs=costs)
    stage.broker.publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, time.time())], 0, TIMEOUT)


@pytest.mark.slow
@in_both_pools
@pytest.mark.parametrize("suffixes", [("", ""), ("", "_async"), ("_async", "")])
def test_a_waiting_job_is_not_charged_for_a_computing_neighbour(stage, flags, suffixes):
    computing, waiting = f"compute{suffixes[0]}", f"wait{suffixes[1]}"
    stage.publish(computing, *[{"seconds": 0.01}] * 50)
    stage.publish(waiting, *[{"seconds": 0.04}] * 50)
    costs = measure(stage, flags)
    assert next(iter(costs)) == computing
    assert 0.49 < costs[computing]["cpu"]["least"] <= costs[computing]["cpu"]["most"] < 0.65
    assert costs[waiting]["cpu"]["most"] < 0.15
    assert costs[waiting]["time"]["least"] >= 2


@pytest.mark.slow
@in_both_pools
def test_the_bounds_hold_for_queues_on_one_event_loop(stage, flags):
    stage.publish("compute_async", *[{"seconds": 0.01}] * 50)
    stage.publish("wait_async", *[{"seconds": 0.2}] * 5)
    costs = measure(stage, flags)
    assert 0.49 < costs["compute_async"]["cpu"]["most"] < 0.65
    assert costs["wait_async"]["cpu"]["least"] < 0.05


@pytest.mark.slow
@in_both_pools
@pytest.mark.parametrize("queue", ["compute_on_thread", "compute_in_child", "compute_and_fail"])
def test_threads_children_and_failed_attempts_count(stage, flags, queue):
    stage.publish(queue, {"seconds": 0.4})
    cost = measure(stage, flags)[queue]
    assert 0.37 < cost["cpu"]["least"] == cost["cpu"]["most"] < 0.5
    assert cost["time"]["least"] > 0.39


@pytest.mark.slow
@in_both_pools
@pytest.mark.parametrize("queue", ["allocate", "allocate_async"])
def test_a_brief_peak_of_memory_counts(stage, flags, queue):
    stage.publish(queue, {"size": 100_000_000})
    memory = measure(stage, flags)[queue]["memory"]
    assert 95e6 < memory["least"] == memory["most"] < 110e6


@pytest.mark.slow
def test_a_crash_keeps_its_run_time_and_leaves_a_gap(stage):
    stage.publish("wait_and_crash", {"seconds": 0.3})
    cost = measure(stage, [])["wait_and_crash"]
    assert cost["time"]["least"] >= 0.3
    assert cost["cpu"]["most"] is None


@pytest.mark.slow
def test_what_was_not_measured_is_unknown(stage):
    for queue in ("idle", "mixed", "old", "shared"):
        stage.publish(queue, {})
    append_record(stage, {"idle": Counts(1, seconds=50)}, {"idle": Cost(0, 40, 40)}, age=3 * DAY)
    append_record(stage, {"old": Counts(1, 1, seconds=9), "mixed": Counts(1, seconds=1)})  # as release 0.8 does
    costs = {"mixed": Cost(4, 2, 2, 5_000_000, 5_000_000), "shared": Cost(8, 3, 7, 9_000_000, 9_100_000)}
    append_record(stage, {}, costs)
    *lines, note = run_queues(stage, "--sort", "cpu").splitlines()
    assert [re.split(r"  +", line)[:4] for line in lines] == [
        ["QUEUE", "RUN TIME", "CPU TIME", "MEMORY"],
        ["shared", "8 s", "3 s to 7 s", "9 MB"],
        ["mixed", "5 s", "≥ 2 s", "≥ 5 MB"],
        ["old", "≥ 9 s", "\N{EN DASH}", "\N{EN DASH}"],
        ["idle", "0", "0", "0"],
    ]
    assert "the last hour, since" in note
    first, *_, last = json.loads(run_queues(stage, "--sort", "cpu", "--period", "week", "--json"))["queues"]
    assert first["cost"]["cpu"] == {"least": 40, "most": 40}
    assert last["cost"]["cpu"] == {"least": None, "most": None}
    assert "add --sort" in run_queues(stage, "--period", "day", status=2)


def test_a_reader_counts_each_record_once(stage):
    reader = CostReader(stage.broker, PERIODS["hour"])
    for count in range(3):
        cost = reader.read()["export"]
        assert (cost.time.least, cost.cpu.least, cost.memory.least) == (5 * count, count, 7 if count else 0)
        append_record(stage, {"export": Counts(1, seconds=2)}, {"export": Cost(3, 1, 1, 7, 7)})
