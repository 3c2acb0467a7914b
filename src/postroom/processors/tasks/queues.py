"""The queues of all tasks, from the setting TASKS."""

from dataclasses import dataclass

from django.core.exceptions import SuspiciousOperation

from postroom import Queue
from postroom.errors import WrongPayload
from postroom.extend import (
    OPTIONS,
    Scope,
)

from .api import task_backends
from .backend import PostroomBackend
from .calls import TaskCall, queue_for
from .results import check_arguments, import_task


@dataclass(frozen=True)
class TaskQueue:
    """A Postroom queue, with the backend that it belongs to and its queue name in Django."""

    queue: Queue[TaskCall]
    backend: PostroomBackend
    name: str


def _declare_queues() -> dict[str, TaskQueue]:
    """Declares three queues (normal, high and low priority) for each queue name of each PostroomBackend, and returns
    them by name."""
    declared = {}
    for alias in task_backends:
        backend = task_backends[alias]
        if not isinstance(backend, PostroomBackend):
            continue
        options = {
            name: value for name, value in backend.accepted_options().items() if OPTIONS[name].scope is Scope.QUEUE
        }
        for name in sorted(backend.queues):
            for priority in (0, 1, -1):
                queue = Queue(queue_for(alias, name, priority), TaskCall, **options)
                declared[queue.name] = TaskQueue(queue, backend, name)
    return declared


def check_payload(call: TaskCall) -> None:
    """Raises WrongPayload unless the task exists and accepts the arguments. Schedules need this check, because their
    payloads are written by hand."""
    try:
        task = import_task(call.task)
    except (ImportError, SuspiciousOperation) as error:
        raise WrongPayload(f"there is no task {call.task!r}: {error}") from error
    try:
        check_arguments(task, call.args, call.kwargs)
    except TypeError as error:
        raise WrongPayload(f"the task {call.task!r} does not take these arguments: {error}") from error


task_queues = _declare_queues()
"""All task queues, keyed by the name of the Postroom queue."""
