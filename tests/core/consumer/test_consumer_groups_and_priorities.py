"""``group`` decides which workers run a job, and ``priority`` which job a full worker starts."""

import re
from collections import Counter
from importlib import import_module

import pytest

from postroom import RetryRule, Run, flow, job
from postroom.errors import DeclarationError
from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import on_simulated_rabbitmq

APP = "tests.apps.grouped"
THREE_THREADS = ("--processes", "1", "--threads", "3")


def declare(name, calls=0, **options):
    declared = import_module(APP).declare(name, **options)
    declared.enqueue_many([(key,) for key in range(calls)])


def worker(simulated, *flags):
    return simulated.fork("-m", "postroom", "worker", "--app", APP, *flags)


def first_starts(simulated, number):
    simulated.until(lambda: len(simulated.ns("begin")) >= number, 600)
    return Counter(simulated.ns("begin")[:number])


OTHER_OPTIONS = [
    {},
    {"is_async": True},
    {"queue": "shared"},
    {"expires": 600},
    {"every": "1h", "missed": "none", "concurrency": 3},
    {"rate": "100/s"},
    {"limit": 10},
    {"limit": 1, "limit_by": "key"},
    {"fair_by": "key"},
    {"order_by": "key"},
    {"unique_by": "key", "keep": "first"},
    {"unique_by": "key", "debounce": 0.01, "debounce_max": 1},
    {"priorities": True},
    {"max_concurrency": 3},
    {"concurrency": 3, "processes": 1},
    {"dedicated": True},
    {"prefetch": 10},
    {"recycle_events": 1000, "recycle_memory": 10**10},
    {
        "timeout": 10,
        "max_attempts": 2,
        "backoff": 1,
        "max_crashes": 1,
        "retry_rules": {KeyError: RetryRule(drop=True)},
    },
    {"keep_results": 60, "keep_details": True, "search_by": ["key"]},
    {"version": 2, "upgrade": lambda data, version: data, "max_bytes": 1000, "burst": (1, 2), "steady": (1, 2)},
    {"thread_safe": False},
]


@pytest.mark.medium
@pytest.mark.parametrize("options", OTHER_OPTIONS, ids="-".join)
def test_group_and_priority_hold_with_other_options(simulated, options):
    declare("pay", 40, seconds=1, group="shop", priority=1, **options)
    # A job competes only with those that use the same threads.
    alike = {option: options[option] for option in options.keys() & {"thread_safe"}}
    # Equal run times free all threads in the same millisecond, in which a rate lets "pay" take only some of them.
    seconds = 0.97 if "rate" in options else 1
    declare("tidy", 40, seconds=seconds, group="shop", **alike)
    declare("render", 1, group="gpu", priority=2)
    worker(simulated, "shop", *THREE_THREADS)
    starts = first_starts(simulated, 40)
    assert starts.keys() == {"pay", "tidy"}
    if not options.keys() & {"is_async", "dedicated"}:
        assert starts["pay"] >= 27


@pytest.mark.parametrize(
    ("threads", "seconds", "other_seconds", "others"),
    [
        pytest.param(3, 0.1, 0.1, 5, id="outnumbered"),
        pytest.param(1, 1, 1, 1, id="one-thread"),
        pytest.param(3, 1, 0.1, 2, id="slower", marks=pytest.mark.medium),
        pytest.param(3, 0.1, 1, 2, id="quicker", marks=pytest.mark.medium),
        pytest.param(3, 0.1, 0.1, 20, id="many-queues", marks=pytest.mark.medium),
    ],
)
def test_a_full_worker_prefers_a_priority_and_starves_none(simulated, threads, seconds, other_seconds, others):
    number = 20 + 8 * others
    declare("pay", number, seconds=seconds, priority=1)
    for other in range(others):
        declare(f"other{other}", 20, seconds=other_seconds)
    worker(simulated, "--processes", "1", "--threads", str(threads))
    starts = first_starts(simulated, number)
    assert starts["pay"] >= 0.7 * number
    assert len(starts) == 1 + others


@pytest.mark.medium
def test_each_of_three_priorities_gets_more_than_the_next(simulated):
    for name, priority in (("pay", 2), ("mail", 0), ("tidy", -2)):
        declare(name, 100, seconds=0.1, priority=priority)
    worker(simulated, *THREE_THREADS)
    starts = first_starts(simulated, 100)
    assert starts["pay"] > starts["mail"] > starts["tidy"] > 1


@pytest.mark.parametrize("others", [pytest.param(1, marks=pytest.mark.medium), 6])
@pytest.mark.parametrize("work", [{"cpu_seconds": 0.2}, {"seconds": 0.5}], ids=["cores", "connections"])
def test_a_worker_that_sizes_itself_prefers_a_priority(simulated, work, others):
    assert_that_a_priority_is_preferred(simulated, work, others)


@pytest.mark.medium
@pytest.mark.parametrize("machine_seed", range(1, 5))
def test_a_priority_is_preferred_in_whatever_order_jobs_end(simulated):
    assert_that_a_priority_is_preferred(simulated, {"seconds": 0.5}, others=6)


@on_simulated_rabbitmq
@pytest.mark.parametrize("machine_seed", [1, pytest.param(2, marks=pytest.mark.medium)])
def test_a_priority_is_preferred_although_its_next_jobs_arrive_late(simulated):
    assert_that_a_priority_is_preferred(simulated, {"seconds": 0.5}, others=6)


def assert_that_a_priority_is_preferred(simulated, work, others):
    declare("pay", 120, priority=1, **work)
    for other in range(others):
        declare(f"other{other}", 60, **work)
    worker(simulated, "--connections", "6")
    starts = first_starts(simulated, 120) - first_starts(simulated, 50)  # The first jobs are being measured.
    assert starts["pay"] > 0.65 * starts.total()
    assert len(starts) == 1 + others


@pytest.mark.medium
def test_an_important_job_that_hangs_shuts_out_no_other(simulated):
    declare("pay", 50, seconds=200, priority=2)
    declare("tidy", 40, seconds=0.2, priority=-2)
    running = worker(simulated, "--connections", "6", "--grace", "1")
    simulated.until(lambda: simulated.ns("begin").count("tidy") == 40, 60)
    simulated.stop(running)


def test_a_quick_important_job_keeps_most_slots_beside_long_ones(simulated):
    declare("pay", 200, seconds=0.3, priority=2)
    declare("tidy", 50, seconds=4)
    worker(simulated, "--processes", "1", "--threads", "6")
    starts = first_starts(simulated, 180) - first_starts(simulated, 40)
    assert 0 < starts["tidy"] <= 6


def declare_shop():
    def film(run: Run) -> None: ...

    flow(group="gpu")(film)
    declare("render", group="gpu")
    declare("mail", group="mail")
    declare("digest", group="mail", every="1h")
    declare("pay")


@pytest.mark.parametrize(
    ("flags", "queues"),
    [
        ("", "digest, film, film.signals, film.steps, mail, pay, render"),
        ("gpu", "film, film.signals, film.steps, render"),
        ("mail pay", "digest, mail, pay"),
        ("--queue mail", "mail"),
        ("--exclude=gpu", "digest, mail, pay"),
        ("--shared --exclude film --exclude mail", "pay, render"),
        ("gpu --exclude film", "render"),
    ],
)
def test_a_worker_serves_what_it_names(simulated, flags, queues):
    declare_shop()
    worker(simulated, *flags.split())
    simulated.until(lambda: "consuming" in simulated.log())
    assert re.findall("consuming (.*)", simulated.log()) == [queues]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("gpuu", "did you mean 'gpu'"),
        ("--queue gpu", "write postroom worker gpu"),
        ("render --exclude gpu", "no queue is left"),
    ],
)
def test_a_worker_refuses_a_wrong_choice(simulated, flags, message):
    declare_shop()
    assert worker(simulated, *flags.split()).wait(TIMEOUT)
    assert message in simulated.log()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"group": ""}, "give one name"),
        ({"group": ["low", "gpu"]}, "give one name"),
        ({"priority": 100}, "from -2 to 2"),
        ({"priority": "high"}, "from -2 to 2"),
        ({"priority": True}, "give a number"),
        ({"queue": "low", "group": "gpu"}, "give both the same group"),
        ({"queue": "low", "priority": 1}, "give both the same priority"),
        ({"queue": "low", "every": "1h"}, "write group= instead"),
        ({"queue": "low", "rate": "1/s"}, "write group= instead"),
    ],
)
def test_a_wrong_declaration_is_refused(own_registry, options, message):
    job("first", queue="low")(lambda: None)
    with pytest.raises(DeclarationError, match=message):
        job("second", **options)(lambda: None)
