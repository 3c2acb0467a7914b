"""The Postroom queues that stand for Celery's."""

import threading
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any, Final

from celery import Celery
from celery.app.routes import MapRoute
from kombu.common import Broadcast
from msgspec import structs

from postroom.base.text.advice import DeclaredBy
from postroom.base.wire.message import MAX_BODY_BYTES
from postroom.errors import DeclarationError
from postroom.extend import (
    Api,
    Queue,
    Specification,
    current,
    make_assignment,
    refuse_declaration,
    register,
    resolve_queue,
)

from .message import TaskMessage

MAX_RUNS: Final = 3
"""How often a task that is safe to repeat may lose its process."""
SECOND_STEP: Final = 3  # on Redis, the priorities below this one share the first list

_lock = threading.RLock()


def declared(name: str) -> Queue[TaskMessage]:
    """Returns the queue with this name of Postroom's, and declares it at its first use."""
    queues = current().registry.queues
    if name not in queues:
        with _lock:
            if name not in queues:
                # Celery retries a task itself. After a crash the event is delivered once more than the task may run,
                # so that the handler can store its failure.
                deliveries = MAX_RUNS + 1
                Queue(
                    name,
                    TaskMessage,
                    max_attempts=deliveries,
                    max_crashes=deliveries,
                    backoff=1,
                    max_bytes=MAX_BODY_BYTES,
                )
    queue: Queue[TaskMessage] = queues[name]
    return queue


def assign_tasks(
    name: str,
    handler: Callable[[TaskMessage], None],
    options: Mapping[str, Any],
    companions: tuple[str, ...],
    preflight: Callable[[TaskMessage, object], None] | None,
) -> None:
    """Gives a queue the handler of Celery's tasks, with the options that Celery's settings stand for."""
    queue = declared(name)
    try:
        # Each task has its own time limits.
        specification = Specification.parse(Api.CELERY, f"queue {name!r}", options).replace(timeout=None)
        queue.set_history(specification)
        assignment = make_assignment(
            resolve_queue(queue, handler), handler, specification, DeclaredBy.CELERY, companions=companions
        )
        register(structs.replace(assignment, preflight=preflight))
    except DeclarationError as error:
        refuse_declaration(error)


def names(app: Celery) -> list[str]:
    """Returns Celery's names of the queues that its settings and its imported tasks name. A call of a task, or a
    router that is a function, may name others."""
    app.finalize(auto=True)  # its receivers may add entries, queues and routes
    entries = (entry.get("options") or {} for entry in app.conf.beat_schedule.values())
    targets = [
        app.conf.task_default_queue,
        *(name for name, queue in app.amqp.queues.items() if not isinstance(queue, Broadcast)),
        *_find_routed_queues(app),
        *(getattr(task, "queue", None) for task in app.tasks.values()),
        *(options.get("queue") for options in entries),
    ]
    broadcasts = {queue.alias for queue in app.amqp.queues.values() if isinstance(queue, Broadcast)}
    return sorted({getattr(target, "name", target) for target in targets if target} - broadcasts)


def is_urgent(app: Celery, priority: int | None) -> bool:
    """Returns whether a task with this priority overtakes others.

    RabbitMQ runs high numbers first, but only in queues with a maximum priority. So without one the numbers were
    meant for Redis, which runs low ones first. A priority is urgent if it is better than ``task_default_priority``.
    Without that setting, these are all above 0 for RabbitMQ, and 1 and 2 for Redis. Kombu gives 0 to a task without a
    priority, so 0 is not urgent. Nor is 3 or more, which Redis would run after such a task."""
    default_priority, high_first = priorities(app)
    if priority is None:
        return False
    if high_first:
        return priority > (default_priority or 0)
    if default_priority is None:
        return 0 < priority < SECOND_STEP
    return priority < default_priority


@cache
def priorities(app: Celery) -> tuple[int | None, bool]:
    """Returns the default priority, and whether high numbers run first."""
    queues = app.amqp.queues.values()
    has_maximum = any(queue.max_priority or "x-max-priority" in (queue.queue_arguments or ()) for queue in queues)
    return app.conf.task_default_priority, has_maximum or bool(app.conf.task_queue_max_priority)


def _find_routed_queues(app: Celery) -> Iterator[Any]:
    for router in app.amqp.routes:
        if isinstance(router, MapRoute):
            for route in (*router.map.values(), *router.patterns.values()):
                yield route.get("queue") if isinstance(route, Mapping) else route
