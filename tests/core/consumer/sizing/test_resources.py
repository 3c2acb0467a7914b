"""``postroom worker`` stays within its memory, also if jobs download for a while before they allocate it."""

import signal
import time

import pytest

MEMORY = 1_000_000_000
WARNING = "this worker is short of memory"


def start(stage, *queues):
    flags = ("--app", "tests.apps.converting", "--memory", str(MEMORY), "--connections", "100")
    return stage.fork("-m", "postroom", "worker", *queues, *flags)


def assert_memory_suffices(stage, seconds):
    for _ in range(2 * seconds):
        time.sleep(0.5)
        assert stage.machine.kernel.available_memory(limit=MEMORY) > 0


@pytest.mark.parametrize("queue", ["convert", pytest.param("convert_async", marks=pytest.mark.medium)])
def test_a_download_is_no_evidence_that_a_job_is_small(simulated, queue):
    simulated.publish(queue, *[{}] * 16)
    start(simulated, queue)
    assert_memory_suffices(simulated, 25)
    assert simulated.ns()
    assert WARNING not in simulated.log()


@pytest.mark.medium
@pytest.mark.parametrize(
    "first",
    [{"fails": True}, {"download": 0, "conversion": 0, "size": 0}, {"download": 3, "conversion": 0, "size": 0}],
    ids=["fails", "returns at once", "returns early"],
)
def test_a_first_job_that_converts_nothing_does_not_start_the_whole_backlog(simulated, first):
    simulated.publish("convert", first, *[{}] * 16)
    start(simulated, "convert")
    assert_memory_suffices(simulated, 40)
    assert len(simulated.ns()) > 2


@pytest.mark.medium
@pytest.mark.parametrize("earlier_jobs", [1, 20])
def test_jobs_that_still_download_do_not_lower_the_size_of_a_job(simulated, earlier_jobs):
    start(simulated, "convert")
    for _ in range(earlier_jobs):
        simulated.publish("convert", {"conversion": 2})
        time.sleep(3)
    simulated.publish("convert", *[{"conversion": 6}] * 40)
    assert_memory_suffices(simulated, 50)
    assert len(simulated.ns()) > earlier_jobs + 4


@pytest.mark.medium
def test_the_first_jobs_of_many_queues_stay_within_the_memory(simulated):
    for number in range(16):
        simulated.publish(f"convert{number}", {"size": 70_000_000})
    start(simulated)
    assert_memory_suffices(simulated, 45)
    assert len(simulated.ns()) == 16


@pytest.mark.medium
@pytest.mark.parametrize("size", [150_000_000, 280_000_000])
def test_a_reload_does_not_forget_the_jobs_that_have_yet_to_allocate(simulated, size):
    simulated.publish("convert", *[{"size": size}] * 30)
    worker = start(simulated, "convert")
    time.sleep(40)
    worker.send_signal(signal.SIGHUP)
    begun = len(simulated.ns("begin"))
    assert_memory_suffices(simulated, 40)
    assert len(simulated.ns()) > begun


@pytest.mark.parametrize(("size", "begun"), [(1_000_000, 16), pytest.param(400_000_000, 2, marks=pytest.mark.medium)])
def test_slow_jobs_overlap_once_one_has_ended_small(simulated, size, begun):
    simulated.publish("convert", *[{"download": 0, "size": size}] * 16)
    start(simulated, "convert")
    time.sleep(16)
    assert len(simulated.ns("begin")) == begun


@pytest.mark.medium
def test_the_log_names_the_option_that_lifts_the_caution(simulated):
    simulated.publish("convert", *[{"download": 100}] * 8)
    start(simulated)
    time.sleep(25)
    assert "have ended to show how much memory they need: to skip that, set concurrency=" in simulated.log()
    simulated.publish("convert_fixed", *[{"download": 100}] * 8)
    time.sleep(2)
    assert simulated.ns("begin").count("convert_fixed") == 8


@pytest.mark.medium
@pytest.mark.parametrize(
    ("queue", "jobs", "advice"),
    [
        ("convert", 1, "1 job of convert. To fix it, give the worker more memory"),
        ("convert_fixed", 8, "8 jobs of convert_fixed. To fix it, lower concurrency="),
    ],
)
def test_the_log_says_once_a_minute_that_jobs_exceed_the_budget(simulated, queue, jobs, advice):
    simulated.publish(queue, *[{"conversion": 100, "size": 1_200_000_000 // jobs}] * jobs)
    start(simulated, queue)
    time.sleep(75)
    assert simulated.log().count(WARNING) == 2
    assert f"its jobs use 1200 MB and leave 0 MB free, probably due to {advice}" in simulated.log()
