"""Names the tasks that run in a shared queue, although their backend has ``queue_per_task``."""

import sys
from collections.abc import Iterator
from contextlib import suppress
from types import ModuleType

from django.urls import get_resolver

from postroom.extend import Finding

from .calls import queue_for
from .options import PostroomTask, defined_task
from .queues import own_queue, task_queues


def diagnose_shared_tasks() -> Iterator[Finding]:
    """Yields a warning for each shared queue that has such tasks. It finds those that the apps or views import."""
    if not any(task_queue.backend.queue_per_task for task_queue in list(task_queues.values())):
        return
    with suppress(Exception):  # The check of the signals reports a URLconf that cannot be imported.
        get_resolver().urlconf_module  # noqa: B018 - imports the views
    paths_by_queue: dict[str, list[str]] = {}
    for task in _imported_tasks():
        name = queue_for(task.backend, task.queue_name, task.priority)
        shared_queue = task_queues.get(name)
        if shared_queue is not None and shared_queue.backend.queue_per_task and own_queue(task.module_path) is None:
            paths_by_queue.setdefault(name, []).append(task.module_path)
    for name, paths in sorted(paths_by_queue.items()):
        tasks = ", ".join(sorted(paths))
        yield Finding.warning(
            "tasks",
            f"queue_per_task gives these tasks no queue of their own, so they share {name}: {tasks}",
            "to give a task its queue, define it in the module tasks of an installed app, and import task from Django"
            " there",
        )


def _imported_tasks() -> Iterator[PostroomTask]:
    for module_name, module in sys.modules.copy().items():
        if type(module) is not ModuleType:  # Reading a lazy module would import it.
            continue
        for name, value in vars(module).copy().items():
            if issubclass(type(value), PostroomTask) and (task := defined_task(f"{module_name}.{name}")):
                yield task
