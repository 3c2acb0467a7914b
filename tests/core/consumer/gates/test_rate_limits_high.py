"""A rate is reached and never exceeded, although its jobs start in groups."""

import importlib
import time
from bisect import bisect_left
from itertools import pairwise

import pytest

from tests.core.consumer.simulated import on_simulated_rabbitmq, under_worker

APP = "tests.apps.high_rates"
LATENCY = 0.003

pytestmark = under_worker


def start_backlog(simulated, name, count, seconds=0.0, workers=1):
    """Enqueues the jobs, starts the workers, and returns the application once a job has started."""
    app = importlib.import_module(APP)
    getattr(app, name).enqueue_many([(number % app.KEYS.get(name, 1), seconds) for number in range(count)])
    for _ in range(workers):
        simulated.consumer("--queue", name, app=APP)
    simulated.until(lambda: app.starts)
    return app


def most_in_a_second(starts):
    return max(bisect_left(starts, start + 1) - position for position, start in enumerate(starts))


def check_rate(simulated, name, seconds, workers):
    app = start_backlog(simulated, name, 7000, seconds, workers)
    time.sleep(3)
    starts = sorted(app.starts)
    assert len(starts) - bisect_left(starts, time.monotonic() - 1) >= 0.9 * app.TOTAL
    late_starts = app.KEYS[name] if name == "by_many_keys" else 0  # A low rate may catch up with one job.
    assert most_in_a_second(starts) <= app.TOTAL + late_starts


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("seconds", [0.0, 0.01])
@pytest.mark.parametrize("name", ["for_all", "by_key", "by_many_keys", "in_total"])
def test_a_high_rate_is_reached(simulated, name, seconds, workers):
    for number in range(workers):
        simulated.broker.links[f"node-{number}"].latency = LATENCY
    check_rate(simulated, name, seconds, workers)


@pytest.mark.slow
@on_simulated_rabbitmq
@pytest.mark.parametrize(("name", "seconds", "workers"), [("for_all", 0.0, 1), ("for_all", 0.01, 2)])
def test_a_high_rate_is_reached_on_rabbitmq(simulated, name, seconds, workers):
    check_rate(simulated, name, seconds, workers)


@pytest.mark.slow
@on_simulated_rabbitmq
@pytest.mark.parametrize("name", ["by_many_keys", "by_key"])
def test_the_rates_of_keys_are_reached_on_rabbitmq(simulated, name):
    for _ in range(2):
        simulated.consumer("--queue", name, app=APP)
    time.sleep(10)  # Workers that start together need some seconds to divide the shards.
    check_rate(simulated, name, 0.01, workers=0)


@pytest.mark.medium
def test_a_high_rate_obeys_a_pause_and_a_lower_rate(simulated):
    app = start_backlog(simulated, "for_all", 2000)
    time.sleep(0.5)
    simulated.broker.pause("for_all")
    time.sleep(0.05)
    app.starts.clear()
    time.sleep(1)
    assert app.starts == []

    simulated.broker.resume("for_all")
    simulated.until(lambda: app.starts)
    app.for_all.set_limits(total_rate="5/s")
    time.sleep(0.05)
    app.starts.clear()
    simulated.until(lambda: len(app.starts) >= 10)
    assert min(later - earlier for earlier, later in pairwise(app.starts)) > 0.17


@pytest.mark.medium
def test_a_low_rate_stays_evenly_spaced_behind_a_longer_job(simulated):
    app = start_backlog(simulated, "low", 10)
    app.low.enqueue_many([(0, 0.19), (0, 0.0), (0, 0.0)] * 5)
    simulated.until(lambda: len(app.starts) == 25)
    assert min(later - earlier for earlier, later in pairwise(app.starts)) > 0.07
