"""The plan of a simulated round. It draws more options than ``chaos``, in any valid combination."""

from random import Random

from soaks.chaos import plan as plans
from soaks.chaos.plan import SIMULATED, Plan
from soaks.chaos.workloads import Workload

from . import faults


def draw(seed: int) -> Plan:
    plan, chance = plans.draw(seed, SIMULATED, SIMULATED), Random(f"{seed} simulation")
    # A second publisher would register its middleware again, because simulated processes share their modules.
    plan.database, plan.publishers = "sqlite", plan.publishers[:1]
    plan.pause, plan.margin = chance.choice((0.1, 0.3, 0.3, 0.6)), 1.0
    plan.options = {node: _flags(chance) for node in plan.consumers}
    for workload in plan.workloads:
        workload.crashing = chance.choice((0, 0, 0.05, 0.15))
        if not workload.is_task:
            _vary(workload, chance)
    if plan.tasks:
        plan.beat = chance.choice((None, 1.0, 3.0))
        recycle_events = chance.choice((None, 1, 3, 20))
        for workload in plan.tasks:
            workload.recycle_events = recycle_events
            workload.rate_limit = chance.choice((None, None, None, 2, 10))
    for workload in plan.workloads:
        workload.thread_safe = Random(f"{seed} thread_safe {workload.queue}").random() >= 0.15
        if not workload.is_task:
            _plan_retries(workload, Random(f"{seed} retries {workload.queue}"))
        if workload.batch_size:
            workload.buries_failed_batches = Random(f"{seed} buries_failed_batches").random() < 0.4
    plan.on_buried = Random(f"{seed} on_buried").choice((None, None, None, 0.5, 3.0, 60.0))
    plan.steps = faults.draw(plan)
    plan.pause = max(plan.pause, len(plan.steps) / 120)  # so that a long round does not have more events
    return plan


def _flags(chance: Random) -> list[str]:
    choices = (
        (["--grace", "0.5"], ["--grace", "3"]),
        (["--kill-after", "0.5"], ["--kill-after", "2"]),
        (["--each"], ["--json"], ["--verbose"]),
    )
    return [word for flags in choices if chance.random() < 0.3 for word in chance.choice(flags)]


def _plan_retries(workload: Workload, chance: Random) -> None:
    if chance.random() < 0.25:
        workload.backoff = (0.2, 1.5)
    # The checker learns of the last attempt from ``current_job``, which a batch does not have.
    if not workload.batch_size and chance.random() < 0.25:
        workload.retry_for = chance.choice((0.1, 1.0, 3.0))


def _vary(workload: Workload, chance: Random) -> None:
    workload.max_attempts = chance.choice((workload.max_attempts, workload.max_attempts, 5))
    workload.max_crashes = chance.choice((1, 2, 3))
    workload.backoff = chance.choice((0.3, 0.3, 2.0))
    workload.has_retry_rule = chance.random() < 0.2
    workload.timeout = chance.choice((30.0, 30.0, 600.0))
    workload.dedicated = chance.random() < 0.15
    workload.recycle_memory = chance.choice((None, None, None, None, 55_000_000))
    if workload.batch_size:
        workload.batch_seconds = chance.choice((0.1, 1.0))
        workload.recycle_events = chance.choice((None, None, 3, 20))
        return
    if workload.unique:
        workload.limit = chance.choice((None, None, 2)) or (workload.limit if workload.limit_by_key else None)
        workload.keep_results = chance.random() < 0.3
    workload.is_async = not workload.once and chance.random() < 0.3
    if (workload.limit_by_key or not workload.ordered) and not workload.bulks and chance.random() < 0.2:
        workload.rate = chance.choice((5, 20))
