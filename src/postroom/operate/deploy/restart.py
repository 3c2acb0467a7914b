"""Finds the jobs for which other jobs would have to wait during a full restart."""

from postroom.base.settings import DEFAULT_GRACE
from postroom.base.text.advice import DeclaredBy
from postroom.core.queues import registry
from postroom.core.queues.grace import name_longer_jobs, times_to_finish
from postroom.core.runtime.runtime import current
from postroom.operate.health.backlog import SHARED_CONSUMER, queues_by_consumer, queues_by_group_consumer

from .plan import DeploymentPlan


def restart_warning(plan: DeploymentPlan) -> str:
    """Names the long jobs of the worker that several queues share, and a remedy. Returns "" if there are none."""
    if plan.group is None:
        queues = queues_by_consumer(plan.excluded).get(SHARED_CONSUMER, [])
        remedy = "declare long jobs dedicated=True"
    else:
        (queues,) = queues_by_group_consumer([plan.group]).values()
        remedy = "move long jobs to a group of their own"
    assignments = registry.assignments()
    seconds_by_job: dict[str, float] = {}
    for queue in queues:
        if not current().extensions.policy(queue, assignments[queue].extensions).is_scheduler:  # It only enqueues.
            seconds_by_job.update(times_to_finish(assignments[queue]))
    jobs = name_longer_jobs(seconds_by_job, DEFAULT_GRACE)
    if not jobs or plan.grace <= DEFAULT_GRACE:
        return ""
    warning = (
        f"A full restart waits up to {plan.grace:g} s for {jobs}, and that worker starts no other job meanwhile. "
        "Deploy with the printed command for new code, which does not wait."
    )
    celery_queues = [queue for queue in queues if assignments[queue].declared_by is DeclaredBy.CELERY]
    if celery_queues:  # They have no such options, and would still hold up the restart.
        return warning
    return f"{warning} To make restarts quick too, {remedy} and print this again."
