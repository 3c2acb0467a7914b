"""Chooses between a task's own queue and the shared queues of its backend."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from django.tasks.exceptions import InvalidTask

from postroom.extend import Route, find_route

from .calls import TaskCall, own_queue_name, queue_for
from .discovery import task_paths
from .options import PostroomTask, defined_task
from .queues import own_queue, task_queues
from .results import import_task


def queue_of_call(task: Any, backend: str) -> str:
    """Returns the name of the task's own queue, or of a shared one if it has none or ``using`` sends it elsewhere.
    Raises InvalidTask if the call would escape the task's options there."""
    shared_name = queue_for(backend, task.queue_name, task.priority)
    own = own_queue(task.module_path)
    if own is not None and own.shared_name == shared_name:
        return own.queue.name
    if not isinstance(task, PostroomTask) or not task.own_queue_options:
        return shared_name
    if own is None:
        advice = "define it in the module tasks of an installed app"
    else:
        advice = "enqueue it without changing its backend, its queue_name or the sign of its priority"
    raise InvalidTask(
        f"task {task.module_path} has {', '.join(task.own_queue_options)}, which the shared queue {shared_name!r} "
        f"would ignore: {advice}"
    )


def queue_of_schedule(queue: str, payload: Any) -> str | None:
    """Returns the queue for a stored schedule's call of a task, or None to leave the schedule's choice.

    A schedule may be older than the present value of ``queue_per_task``. It never escapes its task's options."""
    path = payload.get("task") if isinstance(payload, dict) else None
    if not isinstance(path, str):
        return None
    names_own_queue = queue == own_queue_name(path)
    names_shared_queue = queue in task_queues and task_queues[queue].task is None
    if not (names_own_queue or names_shared_queue):
        return None
    try:
        task = import_task(path)
        own = own_queue(task.module_path)
    except Exception:  # noqa: BLE001 - An import may raise anything, which the payload's check or the worker reports.
        return None
    if own is None:
        return queue_for(task.backend, task.queue_name, task.priority) if names_own_queue else None
    if queue == own.shared_name or task.own_queue_options:
        return own.queue.name
    return None


def tasks_of_queue(queue: str) -> list[PostroomTask]:
    """Returns the tasks of the installed apps that are enqueued in this queue. It imports their modules."""
    if queue not in task_queues:
        return []
    return [task for task in map(defined_task, task_paths()) if task and queue_of_call(task, task.backend) == queue]


@dataclass(frozen=True)
class TaskDefinition:
    """Lets a task stand for its queue, as a job does."""

    task: PostroomTask

    @property
    def route(self) -> Route[Any]:
        return find_route(queue_of_call(self.task, self.task.backend))

    def calls_among(self, events: Iterable[tuple[str, bytes]]) -> list[TaskCall]:
        """Returns the task's calls among these pairs of a queue's name and a body."""
        calls = (task_queues[queue].queue.codec.decode(body) for queue, body in events if queue in task_queues)
        return [call for call in calls if call.task == self.task.module_path]
