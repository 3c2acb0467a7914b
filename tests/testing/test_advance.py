"""``advance`` runs each job at the time at which it is due."""

import asyncio
import time
import unittest
from datetime import UTC, datetime, timedelta

import pytest
import time_machine
from freezegun import freeze_time

from postroom import Retry, Run, Schedules, cron, current_job, flow, job
from postroom.core.runtime import runtime
from postroom.errors import PostroomError
from postroom.testing import PostroomMixin, faults

START = datetime(2031, 3, 3, 0, 30, tzinfo=UTC)
SECOND, MINUTE, HOUR, DAY = (timedelta(seconds=seconds) for seconds in (1, 60, 3600, 86_400))
CLOCKS = {
    "time-machine": lambda: time_machine.travel(START, tick=False),
    "freezegun": lambda: freeze_time(START, real_asyncio=True, ignore=["_pytest"]),
}


@pytest.fixture(autouse=True)
def _own_queues():
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


@pytest.fixture(params=["time-machine", pytest.param("freezegun", marks=pytest.mark.medium)])
def clock(request):
    with CLOCKS[request.param]() as clock:
        yield clock


def elapsed():
    return datetime.now(UTC) - START


def test_delayed_jobs_run_in_order_and_see_their_time(postroom, clock):
    runs = []

    @job
    def remind(name: str) -> None:
        runs.append((name, elapsed(), current_job().age))

    remind.with_options(delay=DAY).enqueue("day")
    remind.with_options(at=START + HOUR).enqueue("hour")
    remind.enqueue("now")
    assert postroom.advance(timedelta(0)).done == 1
    assert postroom.advance(DAY - SECOND).done == 1
    remind.with_options(delay=MINUTE, expires=HOUR).enqueue("later")
    assert postroom.advance(SECOND).done == 1
    assert postroom.advance(HOUR).done == 1
    assert runs == [
        ("now", timedelta(0), 0),
        ("hour", HOUR, 3600),
        ("day", DAY, 86_400),
        ("later", DAY + 59 * SECOND, 60),
    ]


def test_without_a_library_a_job_knows_its_age(postroom):
    ages = []

    @job
    def remind() -> None:
        ages.append(current_job().age)

    postroom.advance(DAY)
    remind.with_options(delay=HOUR, expires=2 * HOUR).enqueue()
    assert postroom.advance(HOUR - SECOND).done == 0
    assert postroom.advance(SECOND).done == 1
    assert ages == [pytest.approx(3600, abs=0.01)]


def test_a_fixed_time_warns_until_the_test_has_moved_its_clock(postroom, clock, recwarn):
    runs = []

    @job
    def end_trial() -> None:
        runs.append(elapsed())

    postroom.advance(10 * DAY)
    end_trial.with_options(delay=DAY).enqueue()
    assert not recwarn
    with pytest.warns(RuntimeWarning, match=r"at= for queue 'end_trial' .* run late.* shift\(\)"):
        end_trial.with_options(at=START + 12 * DAY).enqueue()
    clock.move_to(START + 10 * DAY)
    end_trial.with_options(at=START + 21 * DAY).enqueue()
    postroom.advance(30 * DAY)
    assert runs == [11 * DAY, 21 * DAY, 22 * DAY]
    assert not recwarn


def test_schedules_can_be_left_out(postroom):
    @job(every="1m")
    def poll() -> None: ...

    @job
    def remind() -> None: ...

    assert postroom.advance(2 * MINUTE).done == 2
    remind.with_options(delay=13 * DAY).enqueue()
    assert postroom.advance(14 * DAY, schedules=False).done == 1
    assert postroom.advance(2 * MINUTE).done in (2, 3)  # A missed run is made up for once.


def test_the_test_may_move_its_own_clock(postroom, clock):
    runs = []

    @job
    def remind() -> None:
        runs.append(elapsed())

    remind.with_options(delay=2 * DAY).enqueue()
    postroom.advance(DAY)
    assert elapsed() == timedelta(0)
    clock.move_to(START + DAY)
    assert postroom.advance(0).done == 0
    clock.move_to(START + 3 * DAY)
    postroom.advance(0)
    assert runs == [3 * DAY]


@pytest.mark.medium
def test_freezegun_keeps_its_offset_and_keeps_ticking(postroom):
    hours = []

    @job
    async def remind() -> None:
        await asyncio.sleep(0.001)
        hours.append(datetime.now().hour)

    with freeze_time(START, tz_offset=2, tick=True):
        remind.with_options(delay=HOUR).enqueue()
        postroom.advance(HOUR)
    assert hours == [3]


@pytest.mark.parametrize("options", [{}, {"order_by": "key"}, {"limit": 1}, {"fair_by": "key"}], ids=str)
def test_zero_runs_all_that_is_due_now(postroom, options):
    @job(**options)
    def count_down(key: str, number: int) -> None:
        if number:
            count_down.enqueue(key, number - 1)

    count_down.enqueue_many([("a", 2)] * 3)
    assert postroom.advance(0).done == 9


def test_a_failure_is_raised_and_retried_later(postroom):
    @job(max_attempts=3, backoff=[600])
    def deliver() -> None:
        raise ValueError("down")

    deliver.enqueue()
    with pytest.raises(ValueError, match="down"):
        postroom.advance(DAY)
    assert postroom.advance(MINUTE).failed == 0
    counts = postroom.advance(DAY, raises=False)
    assert (counts.failed, counts.buried) == (2, 1)


def test_a_job_expires_between_its_retries(postroom):
    @job(max_attempts=50, backoff=[1000], expires=HOUR)
    def deliver() -> None:
        raise ValueError("down")

    deliver.enqueue()
    counts = postroom.advance(DAY, raises=False)
    assert (counts.failed, counts.dropped, counts.buried) == (4, 1, 0)


def test_a_debounce_waits_for_the_last_call(postroom, clock):
    runs = []

    @job(unique_by="page", debounce=60)
    def index(page: int) -> None:
        runs.append(elapsed())

    index.enqueue(1)
    postroom.advance(40)
    index.enqueue(1)
    postroom.advance(HOUR)
    assert runs == [100 * SECOND]


@pytest.mark.parametrize("library", [None, "time-machine", pytest.param("freezegun", marks=pytest.mark.medium)])
def test_a_flow_sleeps_and_its_wait_times_out(postroom, library, request):
    if library is not None:
        clock = CLOCKS[library]()
        clock.start()
        request.addfinalizer(clock.stop)
    steps = []

    def record(name: str) -> None:
        steps.append(name)

    @flow
    def sell(run: Run) -> None:
        run.sleep(days=7)
        run.step(record, "slept")
        try:
            run.wait_for("paid", timeout=DAY)
        except TimeoutError:
            run.step(record, "unpaid")

    sell.enqueue()
    for duration, expected in [(7 * DAY - SECOND, 0), (SECOND, 1), (DAY - SECOND, 1), (SECOND, 2)]:
        postroom.advance(duration)
        assert steps == ["slept", "unpaid"][:expected]


def test_declared_and_stored_schedules_run_at_their_times(postroom, clock):
    runs = []
    schedules = Schedules()

    def record(name: str) -> None:
        runs.append((name, elapsed()))

    @job(every=cron("0 7 * * *", timezone="Europe/Berlin"))
    def declared() -> None:
        record("declared")

    @flow(every="1d")
    def periodic(run: Run) -> None:
        run.step(record, "flow")

    @job
    def stored() -> None:
        record("stored")

    assert postroom.advance(HOUR).done == 0
    schedules.set("report", stored, every=cron("0 1,9 * * *"))
    counts = postroom.advance(DAY - HOUR)
    assert runs == [("declared", 5.5 * HOUR), ("stored", 8.5 * HOUR), ("flow", 23.5 * HOUR)]
    assert counts.done == 3


def test_a_stored_schedule_waits_for_its_previous_run(postroom, clock):
    starts = []
    schedules = Schedules()

    def record() -> None:
        starts.append(elapsed())

    @flow
    def report(run: Run) -> None:
        run.step(record)
        run.sleep(days=20, minutes=10)

    schedules.set("report", report, every="1h")
    postroom.advance(30 * DAY)
    assert starts == [30 * MINUTE, 20 * DAY + 40 * MINUTE]


@pytest.mark.medium
def test_a_month_of_hourly_jobs_takes_seconds(postroom):
    @job(every="1h")
    def hourly() -> None: ...

    began = time.process_time()
    assert postroom.advance(30 * DAY).done == 720
    assert time.process_time() - began < 5


def test_faults_repeat_the_runs_of_a_schedule(postroom):
    runs = []

    @job(every="1h")
    def hourly() -> None:
        runs.append(current_job().id)

    with faults(twice=0.5, seed=1):
        assert postroom.advance(DAY).done == 24
    assert len(runs) > len(set(runs)) == 24


def test_async_jobs_run_on_the_loop_of_an_async_test(postroom, clock):
    runs = []

    @job
    async def remind() -> None:
        runs.append((asyncio.get_running_loop(), elapsed()))

    async def test():
        await remind.with_options(delay=HOUR).aenqueue()
        with pytest.raises(PostroomError, match="await aadvance"):
            postroom.advance(DAY)
        await postroom.aadvance(DAY)
        assert runs == [(asyncio.get_running_loop(), HOUR)]

    asyncio.run(test())


def test_the_mixin_advances():
    @job(every="1h")
    def hourly() -> None: ...

    class Tests(PostroomMixin, unittest.TestCase):
        def runTest(self):  # noqa: N802
            assert self.advance(DAY).done == 24
            assert asyncio.run(self.aadvance(HOUR)).done == 1

    result = Tests().run()
    assert (result.testsRun, result.errors, result.failures) == (1, [], [])


@pytest.mark.parametrize("duration", [-SECOND, float("inf"), float("nan"), "1w", START], ids=str)
def test_a_wrong_duration_is_refused(postroom, duration):
    with pytest.raises(PostroomError, match=r"give seconds or a duration .*, zero or more"):
        postroom.advance(duration)


@pytest.mark.parametrize("options", [{}, {"limit_by": "customer", "limit": 1}, {"fair_by": "customer"}])
def test_a_hold_outlasts_the_period_in_which_it_began(postroom, options):
    runs = []

    @job("held", **options)
    def deliver(customer: int) -> None:
        runs.append(customer)
        if len(runs) == 1:
            raise Retry(after=120, hold=True)

    deliver.enqueue(1)
    postroom.advance(0)
    deliver.enqueue_many([(1,), (2,)])
    postroom.advance(MINUTE)
    assert runs == ([1, 2] if options else [1])
    postroom.advance(MINUTE)
    assert sorted(runs) == [1, 1, 1, 2]
