"""Finds the jobs for which other jobs would have to wait during a full restart."""

from postroom.base.settings import WORKER_GRACE
from postroom.core.queues import registry
from postroom.core.queues.grace import name_longer_jobs, times_to_finish
from postroom.operate.health.backlog import SHARED_CONSUMER, queues_by_consumer, queues_by_group_consumer

from .plan import Plan


def restart_warning(plan: Plan) -> str:
    """Names the long jobs of the worker that several queues share, and the cure. Returns "" if there are none."""
    if plan.group is None:
        queues = queues_by_consumer(plan.excluded).get(SHARED_CONSUMER, [])
        cure = "declare long jobs dedicated=True"
    else:
        (queues,) = queues_by_group_consumer([plan.group]).values()
        cure = "move long jobs to a group of their own"
    assignments = registry.assignments()
    times = {job: seconds for queue in queues for job, seconds in times_to_finish(assignments[queue]).items()}
    jobs = name_longer_jobs(times, WORKER_GRACE)
    if not jobs or plan.grace <= WORKER_GRACE:
        return ""
    return (
        f"A full restart waits up to {plan.grace:g} s for {jobs}, and that worker starts no other job meanwhile. "
        "Deploy with the printed command for new code, which does not wait. "
        f"To make restarts quick too, {cure} and print this again."
    )
