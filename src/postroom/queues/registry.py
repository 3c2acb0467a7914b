"""Looks up the declared queues and their workers."""

from typing import Any

from postroom.errors import UnknownQueue, did_you_mean
from postroom.runtime.runtime import current

from .assign import Assignment
from .queue import Queue


def queue(name: Queue[Any] | str) -> Queue[Any]:
    """Returns the queue of this name, or the queue that is given. If the name is unknown, the application's workers
    are imported first, because they may declare it. Raises UnknownQueue, which names the closest match."""
    if isinstance(name, Queue):
        return name
    if not isinstance(name, str):
        if isinstance(its := getattr(name, "queue", None), Queue):
            raise UnknownQueue(f"the job {its.name!r} is no queue: give its attribute queue, or call its enqueue")
        raise UnknownQueue(f"{name!r} is no queue: give a Queue, or the name of one")
    registry = current().registry
    if name not in registry.queues:
        registry.import_workers()
    known: Queue[Any] | None = registry.queues.get(name)
    if known is None:
        raise UnknownQueue(f"no queue {name!r} is declared{did_you_mean(name, list(registry.queues))}")
    return known


def assignment(queue: str) -> Assignment | None:
    """Returns the worker of this queue. If none is known, the application's workers are imported first."""
    registry = current().registry
    if queue not in registry.assignments:
        registry.import_workers()
    return registry.assignments.get(queue)


def queues() -> list[Queue[Any]]:
    """Returns all declared queues, sorted by name."""
    return [queue for _, queue in sorted(current().registry.queues.items())]


def assignments() -> dict[str, Assignment]:
    """Returns the workers that are imported already, by the name of their queue."""
    return dict(sorted(current().registry.assignments.items()))
