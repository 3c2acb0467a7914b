"""The Postroom queues that stand for Celery's."""

import threading
from collections.abc import Iterator, Mapping
from typing import Any, Final

from celery import Celery
from celery.app.routes import MapRoute

from postroom.queues.discovery import celery_queue
from postroom.queues.queue import Queue
from postroom.runtime.runtime import current
from postroom.wire.message import MAX_BODY_BYTES

from .message import TaskMessage

MAX_RUNS: Final = 3
"""How often a task that is safe to repeat may lose its process."""

_lock = threading.RLock()


def queue_of(name: str) -> Queue[TaskMessage]:
    """Returns the queue for the Celery queue ``name``, and declares it at its first use."""
    return declared(celery_queue(name))


def declared(name: str) -> Queue[TaskMessage]:
    """Returns the queue with this name of Postroom's, and declares it at its first use."""
    queues = current().registry.queues
    if name not in queues:
        with _lock:
            if name not in queues:
                # Celery retries a task itself. After a crash the event is delivered once more than the task may run,
                # so that the worker can store its failure.
                most = MAX_RUNS + 1
                Queue(name, TaskMessage, max_attempts=most, max_crashes=most, backoff=0, max_bytes=MAX_BODY_BYTES)
    queue: Queue[TaskMessage] = queues[name]
    return queue


def names(app: Celery) -> list[str]:
    """Returns Celery's names of the queues that its settings and its imported tasks name. A call of a task, or a
    router that is a function, may name others."""
    entries = (entry.get("options") or {} for entry in app.conf.beat_schedule.values())
    found = [
        app.conf.task_default_queue,
        *app.amqp.queues,
        *_routed(app),
        *(getattr(task, "queue", None) for task in app.tasks.values()),
        *(options.get("queue") for options in entries),
    ]
    return sorted({getattr(each, "name", each) for each in found if each})


def _routed(app: Celery) -> Iterator[Any]:
    for router in app.amqp.routes:
        if isinstance(router, MapRoute):
            for route in (*router.map.values(), *router.patterns.values()):
                yield route.get("queue") if isinstance(route, Mapping) else route
