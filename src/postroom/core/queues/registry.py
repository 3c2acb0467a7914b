"""Looks up the declared queues and their workers."""

from typing import Any

from postroom.core.runtime.runtime import current
from postroom.errors import UnknownQueue, did_you_mean

from .assign import Assignment
from .queue import Queue, QueueLike


def find_queue(name: QueueLike) -> Queue[Any]:
    """Returns the queue of this name, or the queue that is given, or that of a job or a flow. For a job on a shared
    queue, which may be named too, the result publishes calls of that job. If the name is unknown, the application's
    workers are imported first, because they may declare it. Raises UnknownQueue, which names the closest match."""
    if isinstance(name, Queue):
        return name
    if not isinstance(name, str):
        if isinstance(its := getattr(name, "own_queue", None), Queue):
            return its
        raise UnknownQueue(f"{name!r} is no queue: give a job, a Queue, or the name of one")
    registry = current().registry
    if name not in registry.queues:
        registry.import_workers()
    known: Queue[Any] | None = registry.queues.get(name) or _of_shared_job(name)
    if known is None:
        raise UnknownQueue(f"no queue {name!r} is declared{did_you_mean(name, list(registry.queues))}")
    return known


def _of_shared_job(name: str) -> Queue[Any] | None:
    found = [each.jobs[name].queue for each in assignments().values() if name in each.jobs]
    return found[0] if len(found) == 1 else None


def find_assignment(queue: str) -> Assignment | None:
    """Returns the assignment of this queue's worker, or None. If none is known, the application's workers are
    imported first."""
    registry = current().registry
    if queue not in registry.assignments:
        registry.import_workers()
    return registry.assignments.get(queue)


def queues() -> list[Queue[Any]]:
    """Returns all declared queues, sorted by name."""
    return [queue for _, queue in sorted(current().registry.queues.items())]


def has_jobs() -> bool:
    """Returns whether the application declares a job or a flow. The bundled apps do not count."""
    targets = [job.target for each in assignments().values() for job in each.jobs.values() or [each]]
    return any(getattr(each, "is_job", False) and not each.__module__.startswith("postroom.") for each in targets)


def assignments() -> dict[str, Assignment]:
    """Returns the assignments of the workers that are imported already, keyed and sorted by their queue's name."""
    return dict(sorted(current().registry.assignments.items()))
