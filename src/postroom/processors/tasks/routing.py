"""Chooses between a task's own queue and the shared queues of its backend."""

from typing import Any

from .api import InvalidTask
from .calls import queue_for
from .options import PostroomTask
from .queues import own_queue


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
        advice = "define it in the module tasks of an installed app, and import task from Django there"
    else:
        advice = "enqueue it without changing its backend, its queue_name or the sign of its priority"
    raise InvalidTask(
        f"task {task.module_path} has {', '.join(task.own_queue_options)}, which the shared queue {shared_name!r} "
        f"would ignore: {advice}"
    )
