"""Calculates how many connections PostgreSQL must allow for a round.

Each round has its own limit, because one that suits the largest round would hide a leak in all the others.
"""

from .plan import STREAM_CONCURRENCY, Plan
from .programs import FLOW_QUEUES
from .workloads import CELERY_PROCESSES

DEFAULT = 100
"""PostgreSQL's default for ``max_connections``."""
OWN = 3
"""Postroom's own connections to the broker in one process. An executor has one for publishing, one for results, and
one for other calls, such as cancelling a flow's timer."""
QUEUES_OF_A_FLOW = 3
"""A flow has a queue for itself, one for its steps and one for its signals."""


def max_connections(plan: Plan) -> int:
    """Returns the connections that the round needs if all its executors are busy, and at least the default."""
    own = OWN if plan.broker == "postgresql" else 0
    # These are the publishers, a command of each, the relays, the observer and the soak itself.
    running = [1] * (2 * len(plan.publishers) + len(plan.relays) + 2)
    for consumer in plan.consumers:
        running += _executors(plan, consumer)
    # Each running event uses the application's database, and so may one of Postroom's threads in each process.
    application = sum(running) + len(running) if plan.database == "postgres" else 0
    return max(DEFAULT, own * (len(plan.consumers) + len(running)) + application)


def _executors(plan: Plan, consumer: str) -> list[int]:
    """Returns how many events each executor of a consumer can run at a time. Small queues are counted as if they did
    not share an executor."""
    if pool := plan.pools.get(consumer):
        has_async_workers = plan.flows or any(plan.is_async(each) for each in plan.workloads)
        executors = [pool.threads * (2 if has_async_workers else 1)] * pool.processes
        apart = [each for each in plan.workloads if plan.is_apart(each)]
    else:
        executors = [1] * CELERY_PROCESSES if plan.tasks else []
        if plan.flows:
            executors += [plan.flows.concurrency] * QUEUES_OF_A_FLOW * len(FLOW_QUEUES)
        if plan.every:
            executors.append(1)
        if plan.streams:
            executors += [1] + [STREAM_CONCURRENCY] * (1 + QUEUES_OF_A_FLOW)
        apart = [each for each in plan.workloads if not each.is_task]
    return executors + [each.concurrency or 1 for each in apart for _ in range(each.processes or 1)]
