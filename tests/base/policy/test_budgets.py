"""The budgets of ``postroom worker``. ``tests/core/consumer/sizing`` has them in a consumer."""

import pytest

from postroom.base.policy import budgets
from postroom.base.policy.budgets import Budget, BudgetLimits, SlotPurpose
from postroom.base.policy.report import Bottleneck


def test_long_jobs_cannot_take_the_whole_reserve_and_short_ones_do_not_shut_them_out():
    budget = Budget(Bottleneck.CONNECTIONS, BudgetLimits(growth=6, long=8, first=10, urgent=11))
    budget.charge(8, is_long=True)
    assert [budget.room(1, claim) for claim in SlotPurpose] == [-2, 0, 2, 3]
    budget.charge(-8, is_long=True)
    budget.charge(9, is_long=False)
    assert [budget.room(1, claim) for claim in SlotPurpose] == [-3, 1, 1, 2]


@pytest.mark.parametrize(("cost", "jobs"), [(1.0, 2), (0.93, 2), (0.5, 4), (8.0, 1)])
def test_jobs_fill_the_cores(cost, jobs):
    assert (
        Budget(Bottleneck.CORES, budgets.core_limits(2, 0), is_shareable=True).room(cost, SlotPurpose.GROWTH) == jobs
    )


@pytest.mark.parametrize("claim", SlotPurpose)
@pytest.mark.parametrize("workers", [1, 3, 8])
def test_workers_that_decide_at_the_same_time_leave_connections_to_the_web(workers, claim):
    share = 100 * budgets.CONNECTION_SHARES[claim]
    running, used = 1, []
    for _ in range(30):
        running = budgets.server_limits(running, 0, limit=100, free=90 - workers * running)[claim]
        used.append(10 + workers * running)
    assert share - workers <= max(used) <= share + workers


def test_hanging_jobs_leave_a_connection_to_short_ones_when_the_web_has_grown():
    assert budgets.server_limits(running=10, running_long=10, limit=100, free=23)[2:] == (11, 12)
    assert budgets.server_limits(running=10, running_long=10, limit=100, free=16)[2:] == (3, 12)


def test_urgent_jobs_have_a_reserve_at_every_step_of_the_growth():
    for running in range(60):
        limits = budgets.server_limits(running, running_long=0, limit=97, free=90 - running)
        assert limits.urgent > limits.first, running


def test_jobs_that_have_not_connected_yet_do_not_raise_the_budget_for_ever():
    assert budgets.server_limits(running=500, running_long=0, limit=100, free=100).urgent == 75


@pytest.mark.parametrize("connections", range(1, 40))
def test_a_given_number_of_connections_includes_the_reserve(connections):
    limits = budgets.fixed_limits(connections)
    assert 1 <= limits.growth <= limits.long <= limits.first <= limits.urgent == connections
    assert limits.growth < limits.long or connections == 1


def test_threads_stay_within_half_of_what_the_system_allows():
    assert budgets.max_thread_limits(None) == budgets.max_thread_limits(60_000) == budgets.THREADS
    assert budgets.max_thread_limits(256).urgent == pytest.approx(128)


def test_a_worker_that_lags_starts_fewer_jobs_beside_its_long_ones_and_recovers():
    limits = most = budgets.THREADS
    for _ in range(20):
        limits = budgets.thread_limits(most, limits, running=limits.growth, running_long=100, lag=1)
    assert (limits.growth, limits.urgent) == (108, most.urgent)
    for _ in range(12):
        limits = budgets.thread_limits(most, limits, running=limits.growth, running_long=100, lag=0.01)
    assert limits == most


@pytest.mark.parametrize(
    ("long_jobs", "in_transaction", "has_room"),
    [(4, 4, True), (5, 5, False), (5, 0, True), (12, 0, True), (13, 0, False)],
)
def test_behind_a_pooler_long_jobs_without_a_transaction_leave_room_for_another_queue(
    long_jobs, in_transaction, has_room
):
    budget = Budget(Bottleneck.CONNECTIONS, budgets.pooler_limits(long_jobs, busy=in_transaction))
    budget.charge(long_jobs, is_long=True)
    assert (budget.room(1, SlotPurpose.LONG) > 0) is has_room
    assert budget.room(1, SlotPurpose.GROWTH) <= 0
