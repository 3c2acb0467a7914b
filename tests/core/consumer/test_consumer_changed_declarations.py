"""A reload takes every change of a declaration, and only the changed queue waits for its running jobs."""

import itertools
import json
import signal
import time
from importlib import import_module

import pytest

from postroom import Queue, assign_queue
from postroom.base.wire import headers as h
from postroom.core.runtime import runtime
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage

APP = "tests.apps.acts"
KEYS = {"plain": {}, "limited": {"limit": 1}, "ordered": {"order_by": "key"}}


def release(**options_by_queue):
    """Replaces the declarations, which all simulated processes share."""
    acts = import_module(APP)
    registry = runtime.current().registry
    registry.queues.clear()
    registry.assignments.clear()
    for name, options in options_by_queue.items():
        handler_options = {option: options[option] for option in options.keys() & {"group", "prefetch"}}
        queue_options = {option: options[option] for option in options.keys() - handler_options.keys()}
        assign_queue(Queue(name, acts.Act, **queue_options), concurrency=4, **handler_options)(acts.act)


def start_worker(stage, *flags, app=APP):
    worker = stage.fork("-m", "postroom", "worker", "--app", app, *flags)
    stage.until(lambda: "consuming" in stage.log(worker))
    return worker


def reload(stage, *workers):
    expected = stage.log().count("loaded the new code") + len(workers)
    for worker in workers:
        worker.send_signal(signal.SIGHUP)
    stage.until(lambda: stage.log().count("loaded the new code") == expected)


def publish(stage, options, *payloads):
    headers = {h.KEY: "a"} if "order_by" in options else {}
    stage.publish("changing", *({"key": "a", **payload} for payload in payloads), headers=headers)


def change_beside_a_running_job(stage, before, after, worker_count=1):
    release(changing=before, other={})
    workers = [start_worker(stage) for _ in range(worker_count)]
    publish(stage, before, {"n": "old", "do": "gate"})
    stage.until(lambda: stage.ns("begin"))
    release(changing=after, other={})
    reload(stage, *workers)
    return workers


def count_simultaneous_jobs(stage, options):
    earlier = len(stage.ns("begin"))
    publish(stage, options, *({"n": number, "do": "wait", "seconds": 3} for number in range(3)))
    stage.until(lambda: len(stage.ns("begin")) > earlier)
    time.sleep(2)
    return len(stage.ns("begin")) - earlier


@pytest.mark.medium
@pytest.mark.parametrize("worker_count", [1, 2])
@pytest.mark.parametrize(("before", "after"), list(itertools.permutations(KEYS, 2)))
def test_a_reload_applies_added_and_removed_keys_and_limits(simulated, before, after, worker_count):
    change_beside_a_running_job(simulated, KEYS[before], KEYS[after], worker_count)
    simulated.open_gate()
    assert count_simultaneous_jobs(simulated, KEYS[after]) == (3 if after == "plain" else 1)
    simulated.until(lambda: simulated.empty("changing"))
    assert sorted(simulated.ns("begin")[1:]) == [0, 1, 2]


def test_only_the_changed_queue_waits_for_its_running_job(simulated):
    change_beside_a_running_job(simulated, {}, {"limit": 2})
    publish(simulated, {}, {"n": "new"})
    simulated.publish("other", {"n": "other", "do": "wait", "seconds": 1})
    simulated.until(lambda: "other" in simulated.ns())
    simulated.open_gate()
    simulated.until(lambda: simulated.empty("changing"))
    assert simulated.ns() == ["other", "old", "new"]
    assert count_simultaneous_jobs(simulated, {}) == 2


@pytest.mark.medium
def test_a_rollback_ends_the_wait_at_once(simulated):
    workers = change_beside_a_running_job(simulated, {}, {"limit": 1})
    release(changing={})
    reload(simulated, *workers)
    assert count_simultaneous_jobs(simulated, {}) == 3


@pytest.mark.medium
def test_the_last_of_several_reloads_during_the_wait_takes_effect(simulated):
    workers = change_beside_a_running_job(simulated, {}, {"limit": 1})
    release(other={})
    reload(simulated, *workers)
    release(changing={"limit": 2})
    reload(simulated, *workers)
    simulated.open_gate()
    assert count_simultaneous_jobs(simulated, {}) == 2


@pytest.mark.medium
def test_a_shutdown_during_the_wait_starts_no_job(simulated):
    (worker,) = change_beside_a_running_job(simulated, {}, {"limit": 1})
    publish(simulated, {}, {"n": "new"})
    simulated.publish("other", {"n": "other", "do": "wait", "seconds": 3})
    simulated.until(lambda: "other" in simulated.ns("begin"))
    worker.terminate()
    simulated.until(lambda: "stopping: 2 running" in simulated.log())
    simulated.open_gate()
    assert worker.wait(TIMEOUT) == 0
    assert simulated.ns("begin") == simulated.ns() == ["old", "other"]


@pytest.mark.medium
def test_a_small_change_of_the_prefetch_takes_effect(simulated):
    release(changing={"prefetch": 3})
    worker = start_worker(simulated)
    release(changing={"prefetch": 2})
    reload(simulated, worker)
    assert count_simultaneous_jobs(simulated, {}) == 2


@pytest.mark.medium
@pytest.mark.parametrize("remaining", [{}, {"mail": {}}], ids=["nothing", "mail"])
@pytest.mark.parametrize("flags", ["", "--shared", "gpu", "gpu mail", "--queue render", "--exclude mail"])
def test_a_queue_vanishes_and_comes_back(simulated, flags, remaining):
    release(render={"group": "gpu"}, mail={})
    worker = start_worker(simulated, *flags.split())
    release(**remaining)
    reload(simulated, worker)
    simulated.publish("render", {"n": 1})
    time.sleep(70)  # Each periodic task of the worker gets a turn.
    assert simulated.ns("begin") == []
    release(render={"group": "gpu", "limit": 1}, mail={})
    reload(simulated, worker)
    simulated.until(lambda: simulated.ns() == [1])


@pytest.mark.medium
def test_a_worker_without_queues_finishes_its_job_and_stops(simulated):
    (worker,) = change_beside_a_running_job(simulated, {}, {})
    release()
    reload(simulated, worker)
    assert "no queue for this worker" in simulated.log()
    simulated.open_gate()
    assert simulated.stop(worker) == 0
    assert simulated.empty("changing")


@pytest.mark.medium
def test_a_worker_starts_with_a_warning_if_it_excludes_a_vanished_group(simulated):
    release(render={"group": "cpu"})
    start_worker(simulated, "--exclude", "gpu")
    assert "not a group or queue of this application; did you mean 'cpu'" in simulated.log()


@pytest.fixture
def real_stage(request, tmp_path):
    url = f"sqlite:///{tmp_path}/postroom.db"
    if request.param == "rabbitmq":
        url = request.getfixturevalue("rabbit_vhost")
    elif request.param == "postgresql":
        server = request.getfixturevalue("postgres_server")
        server.create("changed_declarations")
        url = server.address("changed_declarations")
    stage = Stage(tmp_path, url)
    yield stage
    stage.end()
    if request.param == "postgresql":
        server.drop("changed_declarations")


@pytest.mark.slow
@pytest.mark.parametrize(
    "real_stage",
    [
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.postgres),
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
    ],
    indirect=True,
)
def test_two_workers_run_each_job_once_through_every_change_of_keys(real_stage):
    stage = real_stage
    options_file = stage.folder / "options.json"
    options_file.write_text("{}")
    workers = [start_worker(stage, "--threads", "3", app="tests.apps.changing_options") for _ in range(2)]
    releases = ["plain", "limited", "plain", "ordered", "limited", "ordered", "plain"]
    expected = []
    for step, (before, after) in enumerate(itertools.pairwise(releases), 1):
        running, *waiting = [f"{step} old {number}" for number in range(5)]
        publish(stage, KEYS[before], {"n": running, "do": "gate", "gate": running})
        stage.until(lambda running=running: running in stage.ns("begin"))
        publish(stage, KEYS[before], *({"n": name} for name in waiting))
        options_file.write_text(json.dumps(KEYS[after]))
        reload(stage, *workers)
        stage.open_gate(running)
        stage.until(lambda step=step: stage.log().count("are in force") == 2 * step)

        new = [f"{step} new {number}" for number in range(5)]
        publish(stage, KEYS[after], *({"n": name} for name in new))
        expected.extend([running, *waiting, *new])
        stage.until(lambda: set(stage.ns()) == set(expected))
        if after == "ordered":
            assert [name for name in stage.ns() if name in new] == new
    assert sorted(stage.ns("begin")) == sorted(expected)


@pytest.mark.medium
@pytest.mark.parametrize("after", [{}, {"limit": 2}])
@pytest.mark.parametrize("has_started", [False, True])
def test_a_reload_neither_makes_nor_hides_a_suspect(simulated, after, has_started):
    release(changing={})
    worker = start_worker(simulated)
    release(changing=after)
    reload(simulated, worker)
    simulated.broker.pause("changing")
    time.sleep(1)
    simulated.publish("changing", {"key": "a", "n": 1}, headers={h.STARTED: True} if has_started else {})
    simulated.broker._queues["changing"].ready[0].returns = 2
    simulated.broker.resume("changing")
    simulated.until(simulated.ns)
    assert ("is suspected" in simulated.log()) is has_started
