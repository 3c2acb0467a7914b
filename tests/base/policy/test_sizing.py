"""The policy of ``postroom worker``. ``tests/core/consumer/test_autoscaler.py`` has it in a consumer."""

from random import Random

import pytest

from postroom.base.policy import sizing
from postroom.base.policy.report import Bottleneck
from postroom.base.policy.sizing import Demand, FailureLimit, Resources


def busy(**measured):
    return Demand(**{"slots": 64, "running": 64, "has_backlog": True, "cpu": 0.001} | measured)


@pytest.mark.parametrize(
    ("demand", "resources", "total", "bottleneck"),
    [
        (busy(), {}, 64, Bottleneck.CEILING),
        (busy(cpu=1.0), {}, 4, Bottleneck.CORES),
        (busy(unproven_for=2.5), {}, 10, Bottleneck.STARTING),
        (busy(unproven_for=0.0), {"memory": 2e9}, 3, Bottleneck.MEMORY),
        (busy(memory=300e6), {"memory": 1e9}, 2, Bottleneck.MEMORY),
        (busy(uses_database=True), {"connections": 12}, 12, Bottleneck.CONNECTIONS),
        (busy(uses_database=True), {"plain_pool": 5}, 20, Bottleneck.CONNECTION_POOL),
        (busy(), {"connections": 0, "plain_pool": 1}, 64, Bottleneck.CEILING),
        (busy(failure_limit=3), {}, 3, Bottleneck.FAILURES),
    ],
)
def test_the_scarcest_resource_decides(demand, resources, total, bottleneck):
    size = sizing.sizes({"queue": demand}, Resources(cores=4, **resources))["queue"]
    assert (size.total, size.bottleneck) == (total, bottleneck)


def test_no_queue_is_shut_out_and_no_budget_is_exceeded_for_a_second_slot():
    chance = Random(1)
    for _ in range(500):
        demands = {
            str(number): busy(
                slots=chance.randint(1, 64),
                cpu=chance.choice((0.001, 0.1, 1.0)),
                memory=chance.choice((0.0, 1e7, 3e8)),
                uses_database=chance.random() < 0.5,
            )
            for number in range(chance.randint(1, 6))
        }
        resources = Resources(
            cores=chance.randint(1, 8), memory=chance.uniform(0, 8e9), connections=chance.randrange(60)
        )
        sizes = sizing.sizes(demands, resources)
        assert all(1 <= size.each <= size.total <= 4 * demands[name].slots for name, size in sizes.items())
        grown = [(demands[name], size.total) for name, size in sizes.items() if size.total > 1]
        assert sum(demand.memory * total for demand, total in grown) <= 0.75 * resources.memory + 1
        assert sum(total for demand, total in grown if demand.uses_database) <= resources.connections
        assert 1 <= sizing.processes(demands, sizes, resources.cores) <= resources.cores


@pytest.mark.parametrize("workers", [1, 3, 8])
def test_workers_that_decide_at_the_same_time_leave_connections_to_the_web(workers):
    running = 1
    for _ in range(30):
        running = sizing.connection_budget(running, limit=100, free=90 - workers * running)
        assert 90 - workers * running >= 30 - workers
    assert workers * running >= 60 - 2 * workers


def test_jobs_that_fail_at_any_concurrency_are_not_limited_for_long():
    limit = FailureLimit()
    for now in range(20):
        limit.add(now, now, outcomes=20, failures=20, slots=limit.slots or 64)
    assert limit.slots is None
