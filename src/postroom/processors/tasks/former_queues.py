"""Looks after the calls that wait in a queue which their task no longer has, because ``queue_per_task`` was turned
off or the task was renamed."""

import logging
from collections.abc import Generator
from contextlib import suppress

from django.core.exceptions import SuspiciousOperation

from postroom.extend import Broker, current, forward_events, unserved_queues

from .calls import OWN_QUEUE_PREFIX, own_queue_name, queue_for
from .discovery import task_packages, task_paths
from .queues import task_queues
from .results import import_task

log = logging.getLogger(__name__)


def forward_calls(broker: Broker) -> Generator[None]:
    """Moves the calls that are due to their task's shared queue, one batch in each step, and warns about those that
    cannot be moved. Raises BrokerError and PublishError."""
    # The tasks suggest names, because RabbitMQ cannot always list its queues.
    paths = {own_queue_name(path): path for path in task_paths()}
    prefixes = tuple(f"{OWN_QUEUE_PREFIX}{package}." for package in task_packages())
    listed = {name for name in broker.queues() if name.startswith(prefixes)}
    undeclared = listed.union(paths).difference(current().registry.queues)
    if not undeclared:
        return
    for name in unserved_queues(broker, undeclared):
        target = _shared_queue_of(paths.get(name, name.removeprefix(OWN_QUEUE_PREFIX)))
        if target is None:
            log.warning(
                "calls wait in the queue %r, but this worker has no task of that name. Define the task again until "
                "they have run, or purge the queue",
                name,
            )
        else:
            yield from _forward_queue(broker, name, target)


def _shared_queue_of(path: str) -> str | None:
    with suppress(ImportError, SuspiciousOperation):
        task = import_task(path)
        name = queue_for(task.backend, task.queue_name, task.priority)
        if name in task_queues:
            return name
    return None


def _forward_queue(broker: Broker, name: str, target: str) -> Generator[None]:
    while count := forward_events(broker, name, target):
        log.info("forwarded %d of the calls in %r to %r, because their task has no queue now", count, name, target)
        yield
    if unserved_queues(broker, {name}):
        log.warning(
            "calls wait in the queue %r, which their task no longer uses, and cannot be forwarded now to its new "
            "queue. If this lasts, restore queue_per_task and the task's options until the calls have run",
            name,
        )
