"""Runs the short form of the soak ``calm``, and tests its checker on hand-written rounds."""

import asyncio

import pytest
from msgspec.structs import replace
from pika import frame, spec

from soaks.calm import checker
from soaks.calm.checker import Look, Outcome, check
from soaks.calm.deliveries import DeliveryCounter
from soaks.calm.plan import APIS, KEYS, Call, Plan, draw
from tests.soaks.short_forms import assert_soak_passes

ONE_SLOT = Plan(seed=1, workers=1, slots=1, work=[Call(number, seconds=1, tenant=number % 2) for number in range(4)])
ORDERED = replace(ONE_SLOT, workers=2, slots=None, key="order_by")
CALM = Outcome(
    starts=[0, 1, 2, 3],
    ends=[0, 1, 2, 3],
    seconds=40,
    looks=[Look(workers=1, counted_workers={"work": 1})],
    last_look=Look(workers=0, counted_workers={}),
    log="2027-01-04 12:00:00 info work has no error or warning so far\n",
    exit_statuses=[0],
)


@pytest.mark.medium
@pytest.mark.rabbitmq
@pytest.mark.usefixtures("rabbit_installed")
def test_workers_on_rabbitmq_are_replaced_calmly():
    assert_soak_passes("calm", "rabbitmq")


def violated_rules(plan, judge_times=True, **changes):
    """Checks a round that is calm on SQLite, and differs on RabbitMQ by ``changes``."""
    outcomes = {"sqlite": CALM, "rabbitmq": replace(CALM, **{"deliveries": 4, **changes})}
    return list(check(plan, outcomes, judge_times=judge_times))


def test_the_checker_accepts_a_round_at_its_limits():
    assert violated_rules(ONE_SLOT, seconds=48, deliveries=6) == []


@pytest.mark.parametrize(
    ("rule", "changes"),
    [
        ("warnings", {"log": "2027-01-04 12:00:00 warning work 01M is suspected of causing a crash\n"}),
        ("warnings", {"log": "[2027-01-04 12:00:00,000: ERROR/MainProcess] Task failed\n"}),
        ("warnings", {"log": "Traceback (most recent call last):\n"}),
        ("exit_status", {"exit_statuses": [0, 1]}),
        ("run_once", {"starts": [0, 1, 1, 2, 3]}),
        ("run_once", {"ends": [0, 1, 1, 2, 3]}),
        ("all_end", {"ends": [0, 1, 2]}),
        ("all_end", {"last_look": replace(CALM.last_look, waiting=1)}),
        ("dead_letters", {"last_look": replace(CALM.last_look, dead=1)}),
        ("order", {"starts": [1, 0, 2, 3]}),
        ("false_alarm", {"looks": [replace(CALM.looks[0], alarm="WARNING: work is stuck")]}),
        ("worker_count", {"looks": [Look(workers=1, counted_workers={"work": 2})]}),
        ("ratio", {"seconds": 49}),
        ("deliveries", {"deliveries": 7}),
        ("uncounted", {"deliveries": 3}),
    ],
)
def test_the_checker_finds_each_violation(rule, changes):
    assert violated_rules(ONE_SLOT, **changes) == [f"rabbitmq: {rule}"]


def test_any_broker_can_be_too_slow_except_in_the_short_form():
    assert violated_rules(ONE_SLOT, seconds=30) == ["sqlite: ratio"]
    assert violated_rules(ONE_SLOT, seconds=30, judge_times=False) == []


def test_several_workers_keep_only_the_order_of_each_key():
    assert violated_rules(ORDERED, starts=[1, 0, 3, 2]) == []
    assert violated_rules(ORDERED, starts=[2, 1, 0, 3]) == ["rabbitmq: order"]


def test_keys_on_rabbitmq_have_their_own_limit_of_time():
    seconds = CALM.seconds * checker.MAX_KEYED_RATIO + 1
    assert violated_rules(ORDERED, seconds=seconds) == ["rabbitmq: keyed_ratio"]


@pytest.mark.parametrize(("operation", "times"), [("", 2), ("add", 2), ("reload", 2), ("restart", 4), ("replace", 4)])
def test_a_keyed_job_may_be_delivered_again_for_each_worker_that_stops(operation, times):
    plan = replace(ORDERED, workers=3, operation=operation)
    most_deliveries = times * len(plan.work)
    assert violated_rules(plan, deliveries=most_deliveries) == []
    assert violated_rules(plan, deliveries=most_deliveries + 1) == ["rabbitmq: keyed_deliveries"]


def test_only_deliveries_of_jobs_are_counted_however_the_frames_are_split():
    jobs = ["work", "work.16.3", "postroom.urgent.work"]
    others = ["history.stream", "postroom.starts.work", "amq.gen-1"]
    methods = [spec.Basic.Deliver("tag", 1, False, "postroom", key) for key in jobs + others]
    traffic = b"".join(frame.Method(1, each).marshal() + frame.Body(1, b"{}").marshal() for each in methods)
    counter = DeliveryCounter()

    async def read_a_connection():
        for position in range(0, len(traffic), 5):
            counter.feed(traffic[position : position + 5])
            await asyncio.sleep(0)

    async def read_two_connections():
        await asyncio.gather(read_a_connection(), read_a_connection())

    asyncio.run(read_two_connections())
    assert counter.count == 2 * len(jobs)


def test_the_seeds_draw_every_kind_of_round():
    plans = [draw(seed) for seed in range(60)]
    assert plans[0] == draw(0)
    assert {plan.api for plan in plans} == set(APIS)
    assert {plan.key for plan in plans} == {"", *KEYS}
    assert {plan.operation for plan in plans} == {"", "add", "reload", "restart", "replace"}
    assert {plan.workers + plan.added for plan in plans} == {1, 2, 3, 4}
    assert any(plan.keeps_order for plan in plans)
