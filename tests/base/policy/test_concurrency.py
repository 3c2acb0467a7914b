"""The rule for a queue's concurrency. ``tests/core/consumer/sizing`` has it in a consumer."""

import heapq
import math
import statistics
from random import Random

import pytest

from postroom.base.policy.concurrency import ConcurrencyLimit
from postroom.base.policy.report import Bottleneck
from tests.scatter import SCATTER, scattered


class Backlog:
    """Fills all slots at once, and waits for these jobs to end before it fills them again."""

    def __init__(self, ceiling=256):
        self.rule = ConcurrencyLimit(ceiling)
        self.now = 0.0

    def run(self, waves, seconds, successes=lambda jobs: jobs):
        """Returns the limit of each wave. ``seconds`` and ``successes`` depend on the number of its jobs."""
        limits = []
        for _ in range(waves):
            jobs = self.rule.limit
            limits.append(jobs)
            self.now += seconds(jobs) + 0.001
            for job in range(jobs):
                self.rule.filled()
                self.rule.ended(self.now, seconds(jobs), 1, succeeded=job < successes(jobs))
            self.rule.tick(self.now, self.now, jobs)
        return limits


def test_the_limit_doubles_while_jobs_are_as_quick_as_before():
    assert Backlog(64).run(5, lambda jobs: 1) == [8, 16, 32, 64, 64]


def test_the_limit_grows_fourfold_under_a_raised_ceiling():
    assert Backlog(256).run(5, lambda jobs: 1) == [8, 32, 128, 256, 256]


@pytest.mark.parametrize("has_grown", [False, True])
def test_quick_jobs_do_not_hold_later_slow_ones_back(has_grown):
    backlog = Backlog(64)
    if has_grown:
        backlog.run(2, lambda jobs: 0.001)
    backlog.now += 1
    for _ in range(8):
        backlog.rule.ended(backlog.now, 0.001, 1, succeeded=True)
    assert backlog.run(5, lambda jobs: 10)[-1] == 64


@pytest.mark.parametrize(("ceiling", "limits"), [(3, [3, 3, 3, 3]), (20, [8, 16, 20, 20])])
def test_the_limit_never_passes_the_ceiling(ceiling, limits):
    assert Backlog(ceiling).run(4, lambda jobs: 1) == limits
    hanging = ConcurrencyLimit(ceiling)
    for second in range(100):
        hanging.tick(second, second, hanging.limit)
    assert (hanging.limit, hanging.bottleneck) == (ceiling, Bottleneck.CEILING)


@pytest.mark.medium
@pytest.mark.parametrize("capacity", range(8, 64))
@pytest.mark.parametrize(("ceiling", "growth"), [(64, 2), (256, 4)])
def test_a_service_that_refuses_calls_is_rarely_overfilled(capacity, ceiling, growth):
    backlog = Backlog(ceiling)
    limits = backlog.run(280, lambda jobs: 1, successes=lambda jobs: capacity)
    assert sum(limit > capacity for limit in limits) < 0.1 * len(limits)
    assert min(limits[10:]) >= capacity / growth


@pytest.mark.parametrize("stray_failures", [1, 2, 3])
@pytest.mark.parametrize("capacity", [10, 12, 14, 20, 26])
def test_stray_failures_at_the_start_do_not_excuse_an_overfilled_service(capacity, stray_failures):
    backlog = Backlog(64)
    backlog.run(1, lambda jobs: 1, successes=lambda jobs: jobs - stray_failures)
    limits = backlog.run(50, lambda jobs: 1, successes=lambda jobs: capacity)
    assert max(limits[20:]) <= capacity


def test_a_crash_does_not_repeat_a_step_that_was_undone():
    backlog = Backlog(64)
    backlog.run(10, lambda jobs: 1, successes=lambda jobs: 10)
    backlog.rule.fall_back(backlog.now)
    assert backlog.run(10, lambda jobs: 1, successes=lambda jobs: 10) == [8] * 10


def test_a_step_that_brings_failures_is_undone_for_a_minute():
    backlog = Backlog(64)
    assert backlog.run(60, lambda jobs: 1, successes=lambda jobs: 24) == [8, 16, 32] + [16] * 57
    assert backlog.rule.bottleneck is Bottleneck.NEW_FAILURES
    assert backlog.run(5, lambda jobs: 1)[-2:] == [20, 25]


def test_a_step_is_taken_again_if_the_failures_go_on_without_it():
    backlog = Backlog(64)
    backlog.run(10, lambda jobs: 1)
    limits = backlog.run(20, lambda jobs: 1, successes=lambda jobs: jobs * 7 // 8)
    assert min(limits) < 64
    assert limits[-5:] == [64] * 5


def test_a_queue_grows_at_once_after_an_outage():
    backlog = Backlog(64)
    backlog.run(10, lambda jobs: 1)
    backlog.run(1, lambda jobs: 1, successes=lambda jobs: 0)
    assert backlog.run(4, lambda jobs: 1) == [8, 16, 32, 64]


@pytest.mark.parametrize(("application_seconds_per_job", "reaches_ceiling"), [(0.00001, True), (0.01, False)])
def test_a_flow_is_judged_without_its_waits_for_shared_commits(application_seconds_per_job, reaches_ceiling):
    rule, now = ConcurrencyLimit(64), 0.0
    for _ in range(20):
        jobs = rule.limit
        now += 0.02 * jobs + 0.001
        for _ in range(jobs):
            rule.filled()
            rule.ended(now, 0.02 * jobs, 1, succeeded=True, application_seconds=application_seconds_per_job * jobs)
    assert (rule.limit == 64) is reaches_ceiling


def test_the_limit_stays_while_the_queue_does_not_use_it():
    rule = ConcurrencyLimit()
    for second in range(1000):
        rule.ended(second, 0.5, 1, succeeded=True)
    assert rule.limit == 8


@pytest.mark.parametrize("capacity", [4, 20, 50])
def test_the_limit_settles_near_the_capacity_of_a_service(capacity):
    backlog = Backlog()
    limits = backlog.run(60, lambda jobs: max(1, jobs / capacity))
    assert all(0.9 * max(8, capacity) <= limit <= 2 * max(8, capacity) for limit in limits[10:])
    assert backlog.rule.bottleneck is Bottleneck.SLOWER


def test_a_queue_that_was_slowed_tries_again_every_five_minutes():
    backlog = Backlog()
    assert backlog.run(20, lambda jobs: min(jobs / 8, 1.5))[-1] < 16
    backlog.rule.tick(backlog.now, 300, 16)
    backlog.now = 300
    assert backlog.run(6, lambda jobs: 1.5)[-1] == 256


@pytest.mark.parametrize(
    ("successes", "most"), [(lambda jobs: jobs * 3 // 4, 256), (lambda jobs: 2, 8), (lambda jobs: 0, 8)]
)
def test_failures_hold_a_queue_back_only_if_most_jobs_fail(successes, most):
    assert max(Backlog().run(20, lambda jobs: 1, successes)) == most


def test_a_failure_keeps_its_slot_only_among_successes():
    rule = ConcurrencyLimit()
    rule.ended(0, 0.1, 1, succeeded=False)
    assert rule.slots(0) == 8
    rule.ended(1, 0.1, 1, succeeded=True)
    rule.ended(1, 0.1, 1, succeeded=False)
    assert [rule.slots(1.8), rule.slots(2)] == [7, 8]


def test_until_a_job_has_ended_a_full_queue_gets_a_slot_each_second():
    rule = ConcurrencyLimit()
    for tenth in range(52):
        rule.tick(tenth / 10, tenth / 10, rule.limit)
    assert rule.limit == 13


@pytest.mark.parametrize(("jobs", "succeeded", "limit"), [(1, True, 13), (1, False, 8), (8, True, 8)])
def test_only_a_failure_or_a_whole_round_ends_the_growth_of_a_new_queue(jobs, succeeded, limit):
    rule = ConcurrencyLimit()
    rule.ended(0, 1, jobs, succeeded=succeeded)
    for second in range(6):
        rule.tick(second, second, rule.limit)
    assert rule.limit == limit


def test_a_new_queue_that_has_needed_more_slots_doubles_after_its_first_round():
    rule = ConcurrencyLimit()
    for second in range(2):
        rule.tick(second, second, 8)
    rule.ended(10, 8, 9, succeeded=True)
    assert rule.limit == 18


def starts(durations, capacity=64):
    """Starts each job when a slot is free, and returns the time and the number of running jobs at each start. The
    jobs call a partner that slows down in proportion to the calls beyond its capacity."""
    rule, now, running, started = ConcurrencyLimit(), 0.0, [], []
    for work in durations:
        while len(running) >= rule.slots(now):
            rule.filled()
            now, seconds = heapq.heappop(running)
            rule.ended(now, seconds, 1, succeeded=True)
        seconds = work * max(1, (len(running) + 1) / capacity)
        heapq.heappush(running, (now + seconds + 1e-6, seconds))
        started.append((now, len(running)))
    return started


@pytest.mark.parametrize("kind", SCATTER)
def test_scatter_is_not_taken_for_a_slowdown(kind):
    even_end, _ = starts([1] * 900)[-1]
    ends = [starts(scattered(kind, seed, 900))[-1][0] for seed in range(40)]
    assert sum(end > 1.5 * even_end for end in ends) <= 2


@pytest.mark.parametrize("capacity", [8, 16])
@pytest.mark.parametrize("kind", SCATTER)
def test_scatter_does_not_hide_a_partner_that_slows_down(kind, capacity):
    loads = []
    for seed in range(10):
        later_starts = starts(scattered(kind, seed, 2000), capacity)[500:]
        loads.append(statistics.fmean(running for _, running in later_starts))
    assert statistics.median(loads) <= 2 * capacity
    assert max(loads) < 48


@pytest.mark.parametrize("seconds", [1.5, 2, 4, 20])
def test_jobs_that_are_no_quicker_after_a_cut_get_their_slots_back(seconds):
    backlog = Backlog(64)
    backlog.run(5, lambda jobs: 0.1)
    limits = backlog.run(12, lambda jobs: 0.1 * seconds)
    assert min(limits) == 16
    assert limits[-3:] == [64] * 3
    assert backlog.rule.bottleneck is Bottleneck.CEILING


def test_the_cuts_stop_at_a_quarter_until_they_are_judged():
    backlog = Backlog(64)
    backlog.run(5, lambda jobs: 0.1)
    limits = backlog.run(1, lambda jobs: 0.18) + backlog.run(12, lambda jobs: 0.4)
    assert 48 in limits
    assert min(limits) == 16
    assert limits[-1] == 64


def test_jobs_get_their_slots_back_each_time_that_they_become_slower():
    backlog = Backlog(64)
    backlog.run(5, lambda jobs: 0.1)
    assert backlog.run(7, lambda jobs: 0.3)[-1] == 64
    assert backlog.run(7, lambda jobs: 0.9)[-1] == 64


def test_jobs_that_become_slower_than_growth_explains_get_their_slots_back():
    backlog = Backlog(64)
    backlog.run(2, lambda jobs: 1)
    limits = backlog.run(10, lambda jobs: 4)
    assert limits[:7] == [32, 16, 8, 8, 8, 8, 32]
    assert limits[-1] > 32


@pytest.mark.parametrize("capacity", [2, 4, 12, 24])
def test_the_cuts_stay_if_a_partner_has_lost_capacity(capacity):
    backlog = Backlog(64)
    backlog.run(5, lambda jobs: 0.1)
    limits = backlog.run(60, lambda jobs: 0.1 * max(1, jobs / capacity))
    assert max(limits[3:]) <= 2 * max(8, capacity)


def late_load(seed, *, workers, scatter, capacity=math.inf, slowdown=1, since=15, ceiling=64):
    """Lets workers call one partner for 90 seconds, and returns the mean number of calls in the last 30. A call takes
    about a second. From ``since`` on, it takes ``slowdown`` times as long, and longer still beyond ``capacity``."""
    random = Random(seed)
    rules = [ConcurrencyLimit(ceiling) for _ in range(workers)]
    running = [0] * workers
    endings = sorted((random.random(), worker, 0.0) for worker in range(workers))
    call_seconds = 0.0
    while endings[0][0] < 90:
        now, worker, seconds = heapq.heappop(endings)
        rule = rules[worker]
        if seconds:
            running[worker] -= 1
            rule.ended(now, seconds, 1, succeeded=True)
        while running[worker] < rule.slots(now):
            running[worker] += 1
            seconds = min(8, random.lognormvariate(0, scatter))
            if now >= since:
                seconds *= slowdown * max(1, sum(running) / capacity)
            heapq.heappush(endings, (now + seconds + 1e-6, worker, seconds))
            call_seconds += max(0, min(90, now + seconds) - max(60, now))
        rule.filled()
    return call_seconds / 30


@pytest.mark.medium
@pytest.mark.parametrize("scatter", [0.05, 0.7])
@pytest.mark.parametrize("workers", [1, 4])
def test_workers_keep_their_slots_if_their_partner_is_merely_slower(workers, scatter):
    loads = [late_load(seed, workers=workers, scatter=scatter, slowdown=3) for seed in range(21)]
    assert statistics.median(loads) >= 56 * workers


@pytest.mark.medium
@pytest.mark.parametrize("scatter", [0.05, 0.7])
@pytest.mark.parametrize("since", [0, 15])
@pytest.mark.parametrize(("workers", "capacity"), [(1, 12), (3, 32), (4, 40), (8, 100)])
def test_workers_spare_an_overloaded_partner_that_they_share(workers, capacity, since, scatter):
    loads = [late_load(seed, workers=workers, scatter=scatter, capacity=capacity, since=since) for seed in range(5)]
    assert statistics.median(loads) <= 2.5 * capacity


@pytest.mark.medium
@pytest.mark.parametrize("scatter", [0.05, 0.7])
@pytest.mark.parametrize(("workers", "capacity"), [(1, 12), (3, 32), (4, 40), (8, 100)])
def test_workers_spare_an_overloaded_partner_under_a_raised_ceiling(workers, capacity, scatter):
    partner = {"scatter": scatter, "capacity": capacity, "since": 0}
    loads = [late_load(seed, workers=workers, ceiling=256, **partner) for seed in range(5)]
    assert statistics.median(loads) <= 2.5 * capacity
