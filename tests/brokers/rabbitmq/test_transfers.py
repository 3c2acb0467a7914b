"""A queue with limits moves from a busy worker to one that has room, and stays where a move would gain nothing."""

import json
import time
from itertools import accumulate

import pytest

from postroom.base.wire import headers as h
from postroom.brokers.rabbitmq.transfers import choose_shards
from tests.core.consumer.simulated import on_simulated_rabbitmq, under_worker


def start_worker(stage, threads=2, **options):
    flags = ("--processes", "1", "--threads", str(threads))
    worker = stage.consumer(*flags, app="tests.apps.limited_beside_reports", OPTIONS=json.dumps(options))
    time.sleep(2)
    return worker


def start_report(stage):
    report_count = stage.ns("begin").count("report")
    stage.publish("report", {})
    stage.until(lambda: stage.ns("begin").count("report") > report_count)


def publish(stage, count, seconds=1, keys=("",)):
    for key in keys:
        stage.publish("sync", *({"n": n, "seconds": seconds} for n in range(count)), headers={h.LIMIT_KEY: key})


def count_starts(stage, seconds):
    before = len(stage.ns("begin"))
    time.sleep(seconds)
    return len(stage.ns("begin")) - before


def most_at_a_time(stage):
    changes = [
        (effect["at"], change)
        for kind, change in [("begin", 1), ("end", -1)]
        for effect in stage.effects(kind)
        if effect["n"] != "report"
    ]
    return max(accumulate(change for _, change in sorted(changes)))


@on_simulated_rabbitmq
@under_worker
@pytest.mark.slow
@pytest.mark.parametrize("seconds", [1, 20])
def test_a_limited_queue_moves_to_the_worker_with_room(simulated, seconds):
    publish(simulated, 150, seconds)
    start_worker(simulated, limit=2)
    start_report(simulated)
    start_worker(simulated, limit=2)
    start_report(simulated)
    start_worker(simulated, threads=3, limit=2)  # Long jobs never get a worker's last thread.
    time.sleep(10)
    assert count_starts(simulated, 40) >= 2 * 40 / seconds - 1
    assert most_at_a_time(simulated) == 2
    assert len([n for n in simulated.ns("begin") if n != "report"]) == len(set(simulated.ns("begin")) - {"report"})
    assert "warning" not in simulated.log().lower()


@on_simulated_rabbitmq
@under_worker
@pytest.mark.medium
def test_the_keys_of_a_busy_worker_move_to_one_with_room(simulated):
    options = {"limit": 1, "limit_by": "key"}
    start_worker(simulated, **options)
    start_report(simulated)
    start_worker(simulated, threads=8, **options)
    publish(simulated, 40, seconds=2, keys="abcdef")
    time.sleep(15)
    assert count_starts(simulated, 20) >= 6 * 10 - 1
    assert most_at_a_time(simulated) == 6


@on_simulated_rabbitmq
@under_worker
@pytest.mark.medium
def test_a_limited_queue_also_moves_if_its_jobs_wait_with_short_breaks(simulated):
    start_worker(simulated, limit=3)
    start_report(simulated)
    publish(simulated, 3)
    start_worker(simulated, threads=8, limit=3)
    time.sleep(1.2)
    for _ in range(15):
        publish(simulated, 3)
        time.sleep(3.2)
    assert most_at_a_time(simulated) == 3


@on_simulated_rabbitmq
@under_worker
@pytest.mark.medium
def test_a_limited_queue_stays_if_the_other_worker_is_as_busy(simulated):
    for _ in range(2):
        start_worker(simulated, limit=2)
        start_report(simulated)
    time.sleep(5)
    publish(simulated, 100)
    time.sleep(2)
    assert count_starts(simulated, 40) in (39, 40)
    assert len({effect["pid"] for effect in simulated.effects("begin") if effect["n"] != "report"}) == 1


@pytest.mark.parametrize(
    ("startable", "running", "busy_slots", "room", "chosen"),
    [
        ({"a": 1}, {"a": 1}, 2, 2, ["a"]),
        ({"a": 1}, {"a": 1}, 2, 1, []),
        ({"a": 2}, {"a": 2}, 2, 4, []),
        ({"a": 1, "b": 1}, {"a": 1, "b": 1}, 2, 8, ["a"]),
        ({"a": 1, "b": 2, "c": 1}, {"a": 1}, 2, 2, ["b"]),
    ],
)
def test_only_shards_that_gain_a_slot_move(startable, running, busy_slots, room, chosen):
    assert choose_shards(startable, running, busy_slots, room) == chosen
