"""Single rounds of the soak chaos. Many of them: ``make soak CASE=chaos``."""

from random import Random
from typing import get_args

import pytest

from soaks.chaos.faults import FAULTS
from soaks.chaos.history import Remove, Removed
from soaks.chaos.plan import Plan
from soaks.chaos.programs import FlowLoad, Operation, draw_program, walk
from soaks.chaos.soak import plan_of, run
from soaks.chaos.stage import Servers, Stage
from soaks.chaos.workloads import WORKLOADS, Workload
from testbed.waiting import STARTUP_TIMEOUT, eventually
from tests.long_runs import size


def parts_of(plan):
    features = {
        plan.framework: True,
        "flows": plan.flows,
        "schedule": plan.every,
        "search_by": any(workload.search_by for workload in plan.workloads),
        "retries_by_search": any(workload.failing and workload.retries_by_search for workload in plan.workloads),
        "removals": any(workload.removals for workload in plan.workloads),
        "jobs": any(workload.is_job for workload in plan.workloads),
        "awaited": any(workload.awaited for workload in plan.workloads),
        "tasks": plan.tasks,
        "own_pools": len(plan.pools) < len(plan.consumers),
        "shared_threads": any(pool.threads > 1 for pool in plan.pools.values()),
        "one_thread": any(pool.threads == 1 for pool in plan.pools.values()),
        "no_fork": plan.unforked,
        "undeclared": any(workload.declared is None for workload in plan.workloads),
        "recycle": any(workload.recycle_events for workload in plan.workloads),
        "timed": any(workload.timed for workload in plan.workloads),
        "hanging": any(workload.hanging for workload in plan.workloads),
    }
    drawn = {workload.queue for workload in plan.workloads} | {step.fault for step in plan.steps}
    return drawn | {name for name, is_drawn in features.items() if is_drawn}


def assert_soak_passes(broker, seed, parts):
    """``parts``: the workloads, options and faults for which the seed was chosen."""
    plan = plan_of(seed, broker)
    assert parts_of(plan) >= set(parts.split()), "the generator has changed: choose a seed that draws these"
    assert "hanging" not in parts_of(plan), "choose another seed: a time limit of a second may fail on a busy machine"
    assert "removals" not in parts_of(plan), "choose another seed: whether an erasure is complete depends on timing"
    assert not parts_of(plan) & {"jobs", "awaited", "tasks"}, "choose another seed: only the soak plays these"
    result = run(broker, seed=seed)
    assert result.held, result.line()
    assert result.figures["runs"] > 0
    assert result.figures["steps"] > 0 or not plan.flows


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "parts"),
    [
        (
            111496,
            "ordered limited once plain shared_threads recycle timed kill_publisher kill_executor kill_consumer",
        ),
        (2897, "sqlalchemy once batches flows search_by retries_by_search kill_executor"),
        (2723, "django flows one_thread undeclared kill_template kill_executor kill_consumer"),
    ][: size(2, 3)],
)
def test_the_contract_holds_in_a_round_on_sqlite(seed, parts):
    assert_soak_passes("sqlite", seed, parts)


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize(
    ("seed", "parts"),
    [
        (3310, "async-sqlalchemy once flows cut_connections kill_executor"),
        (4238, "django once flows own_pools shared_threads cut_over fail_over"),
        (26531, "backlog schedule own_pools no_fork restore_backup fail_over crash_broker"),
        (47750, "limited once unique one_thread crash_broker kill_consumer"),
    ][: size(3, 4)],
)
def test_the_contract_holds_in_a_round_on_postgresql(postgres_installed, seed, parts):
    assert_soak_passes("postgresql", seed, parts)


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_the_contract_holds_in_a_round_on_rabbitmq(rabbit_installed):
    assert_soak_passes(
        "rabbitmq", 11470, "backlog limited once flows one_thread cut_connections kill_consumer kill_executor"
    )


@pytest.mark.slow
def test_the_operator_records_what_each_command_has_removed(tmp_path):
    """No consumer runs, so no command races with one. With this seed, the first three commands are cancel and the
    other two."""
    workloads = [Workload(queue="jobs", together=(20,), removals=True)]
    plan = Plan(92, "sqlite", "sqlite", workloads, [], ["publisher-1"], [], [], [], framework="sqlalchemy")
    with Servers() as servers, Stage(plan, servers, tmp_path) as stage:

        def answers():
            records = stage.history.read()
            actions = {each.removal: each.action for each in records if isinstance(each, Remove)}
            return {actions[each.removal]: each for each in reversed(records) if isinstance(each, Removed)}

        stage.set_up()
        stage.start("publisher-1")
        eventually(lambda: len(answers()) == 3, "all three actions have an answer", STARTUP_TIMEOUT)
        first = answers()
    assert first["cancel"].count == len(first["cancel"].found) > 0
    assert first["drop"].count == 0
    assert first["erase"].complete


@pytest.mark.medium
def test_a_seed_always_draws_the_same_plan():
    assert plan_of(1, "postgresql") == plan_of(1, "postgresql") != plan_of(2, "postgresql")


@pytest.mark.medium
def test_every_workload_and_fault_is_drawn_and_some_rounds_have_no_fault():
    plans = [plan_of(seed, "postgresql") for seed in range(500)]
    queues = {workload.queue for plan in plans for workload in plan.workloads}
    assert queues == {each.__name__ for each in WORKLOADS} | {"batches", "celery.early", "celery.late"}
    assert {step.fault for plan in plans for step in plan.steps} == set(FAULTS)
    assert not all(plan.steps for plan in plans)
    parts = {"no_fork", "one_thread", "undeclared", "recycle", "hanging", "removals", "jobs", "awaited", "tasks"}
    assert set().union(*map(parts_of, plans)) >= parts


@pytest.mark.medium
def test_every_operation_of_a_flow_is_drawn():
    programs = [draw_program(Random(seed), FlowLoad(failing=0.15), may_bury=True) for seed in range(200)]
    operations = [operation for program in programs for _, operation in walk(program)]
    for field in ("kind", "trouble"):
        assert {getattr(each, field) for each in operations} == set(get_args(Operation.__annotations__[field]))
