"""Limited jobs are sent ahead to executors, and still obey changes and use every free slot."""

import asyncio
import importlib
import signal
import time
from itertools import pairwise

import pytest

APP = "tests.apps.limited_keys"
QUICK = 0.01
SLOW = 0.9
"""A job that occupies its slot for a while, but too briefly for the worker to give back those behind it."""


def start_worker(simulated, name, *flags):
    """Returns a job, its runs and its worker, once the worker has learned that the job is quick."""
    app = importlib.import_module(APP)
    job = getattr(app, name)
    job.enqueue_many([(key, QUICK) for key in range(100, 120)])
    worker = simulated.consumer("--queue", name, *flags, app=APP)
    simulated.until(lambda: len(app.runs) == 20 and simulated.empty(name))
    app.runs.clear()
    return job, app.runs, worker


def send_ahead(job):
    """Occupies both slots, and lets six jobs of the key 7 wait behind them."""
    job.enqueue_many([(1, SLOW), (2, SLOW)])
    time.sleep(0.05)
    job.enqueue_many([(7, QUICK)] * 6)
    time.sleep(0.05)


def test_a_slot_does_not_wait_for_the_consumer(simulated):
    job, runs, worker = start_worker(simulated, "on_threads")
    send_ahead(job)
    worker.send_signal(signal.SIGSTOP)
    time.sleep(2)
    assert len(runs) == 8


@pytest.mark.parametrize("scope", ["key", "queue"])
def test_a_job_that_was_sent_ahead_obeys_a_pause(simulated, scope):
    job, runs, _ = start_worker(simulated, "on_threads")
    send_ahead(job)
    if scope == "key":
        job.set_limits(key=7, paused=True)
    else:
        simulated.broker.pause("on_threads")
    time.sleep(3)
    assert sorted(key for key, _, _ in runs) == [1, 2]
    job.set_limits(key=7, paused=False)
    simulated.broker.resume("on_threads")
    simulated.until(lambda: len(runs) == 8)


@pytest.mark.parametrize("is_async", [False, True])
def test_no_job_of_a_key_starts_once_its_pause_has_returned(simulated, is_async):
    job, runs, _ = start_worker(simulated, "on_threads")
    job.enqueue_many([(7, QUICK)] * 500)
    simulated.until(lambda: len(runs) > 20)
    if is_async:
        asyncio.run(job.aset_limits(key=7, paused=True))
    else:
        job.set_limits(key=7, paused=True)
    returned_at = time.monotonic()
    time.sleep(3)
    assert len(runs) < 500
    assert max(end for _, _, end in runs) < returned_at


@pytest.mark.parametrize(("limits", "least_gap"), [({"limit": 1}, QUICK), ({"rate": "2/s"}, 0.4)])
def test_a_job_that_was_sent_ahead_obeys_lowered_limits(simulated, limits, least_gap):
    job, runs, _ = start_worker(simulated, "on_threads")
    send_ahead(job)
    job.set_limits(key=7, **limits)
    simulated.until(lambda: len(runs) == 8)
    starts = sorted(started_at for key, started_at, _ in runs if key == 7)
    assert min(later - earlier for earlier, later in pairwise(starts)) >= 0.99 * least_gap


def test_the_only_jobs_that_may_start_get_a_slot_each(simulated):
    job, runs, _ = start_worker(simulated, "in_processes", "--processes", "2")
    job.enqueue_many([(1, 0.1), (2, 0.1)] * 4)
    simulated.until(lambda: len(runs) == 8)
    (_, _, first_end), (_, second_start, _) = runs[:2]
    assert second_start < first_end - 0.05


def test_jobs_do_not_stay_behind_a_long_one_beside_a_free_slot(simulated):
    job, runs, _ = start_worker(simulated, "in_processes")
    job.enqueue_many([(0, 30.0)] + [(key, QUICK) for key in range(1, 21)])
    time.sleep(1)
    assert len(runs) == 20
