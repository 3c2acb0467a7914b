"""The queues of all tasks, from the setting TASKS."""

from dataclasses import dataclass

from django.core.exceptions import SuspiciousOperation

from postroom import Queue
from postroom.errors import WrongPayload

from .api import task_backends
from .backend import PostroomBackend
from .calls import TaskCall, queue_for
from .options import OF_QUEUES
from .results import check_arguments, task_at


@dataclass(frozen=True)
class TaskQueue:
    """A queue, and how Django calls it: ``name`` of ``backend``."""

    queue: Queue[TaskCall]
    backend: PostroomBackend
    name: str


def _declare() -> dict[str, TaskQueue]:
    declared = {}
    for alias in task_backends:
        backend = task_backends[alias]
        if not isinstance(backend, PostroomBackend):
            continue
        options = {name: value for name, value in backend.options.items() if name in OF_QUEUES}
        for name in sorted(backend.queues):
            for priority in (0, 1, -1):
                queue = Queue(queue_for(alias, name, priority), TaskCall, **options)
                declared[queue.name] = TaskQueue(queue, backend, name)
    return declared


def check_payload(call: TaskCall) -> None:
    """For schedules, which people write by hand."""
    try:
        task = task_at(call.task)
    except (ImportError, SuspiciousOperation) as error:
        raise WrongPayload(f"there is no task {call.task!r}: {error}") from error
    try:
        check_arguments(task, call.args, call.kwargs)
    except TypeError as error:
        raise WrongPayload(f"the task {call.task!r} does not take these arguments: {error}") from error


task_queues = _declare()
"""By the name of the queue."""
