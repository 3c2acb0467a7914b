"""Works out how long the declared handlers need to finish their events at a shutdown."""

import math
from collections.abc import Mapping

from postroom.base.formatting import format_names
from postroom.base.settings import MAX_GRACE
from postroom.base.text.advice import DeclaredBy
from postroom.base.wire.flow_queues import QueueRole
from postroom.core.runtime.runtime import current

from . import registry
from .assign import Assignment

MAX_NAMED_JOBS = 10


def needed_grace() -> float:
    """Returns the longest time limit that the application declares, up to ``MAX_GRACE``, or 0 if it declares none."""
    times = [seconds for queue in registry.assignments().values() for seconds in times_to_finish(queue).values()]
    return min(max(times, default=0.0), MAX_GRACE)


def times_to_finish(assignment: Assignment) -> dict[str, float]:
    """Returns ``declared_timeouts``, or an unlimited time for a queue whose events are never cut off by default."""
    name = assignment.queue.name
    if current().extensions.policy(name, assignment.extensions).delays_shutdown:
        return {name: math.inf}
    return declared_timeouts(assignment)


def declared_timeouts(assignment: Assignment) -> dict[str, float]:
    """Returns the time limits that the application declares for a queue's jobs, by name. ``timeout=None`` is
    infinite. The default time limit says nothing about a job, so it is left out."""
    if assignment.role is QueueRole.STEPS:  # It has the time limit of its flow.
        return {}
    timeouts = {}
    jobs = assignment.jobs or {assignment.queue.name: assignment}
    for name, job in jobs.items():
        if "timeout" in job.specification.given and job.declared_by not in (DeclaredBy.POSTROOM, DeclaredBy.CELERY):
            timeouts[name] = job.options.timeout or math.inf
    return timeouts


def name_longer_jobs(timeouts: Mapping[str, float], seconds: float) -> str:
    """Lists the jobs whose time limits exceed ``seconds``, the longest first. Returns "" if there are none."""
    labels = []
    for name, timeout in sorted(timeouts.items(), key=lambda item: -item[1]):
        if timeout == math.inf:
            labels.append(f"{name} (no timeout)")
        elif timeout > seconds:
            labels.append(f"{name} ({timeout:g} s)")
    return format_names(labels, MAX_NAMED_JOBS)
