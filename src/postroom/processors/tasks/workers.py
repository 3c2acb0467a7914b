"""Assigns a handler to each queue of tasks."""

from postroom.errors import DeclarationError
from postroom.extend import Api, DeclaredBy, Specification, make_assignment, refuse_declaration, register

from .options import TaskRetryRules
from .queues import TaskQueue, task_queues
from .running import run_task


def _assign(task_queue: TaskQueue) -> None:
    queue, backend = task_queue.queue, task_queue.backend
    options = backend.accepted_options() | {"retry_rules": TaskRetryRules(backend.retry_rules())}
    try:
        specification = Specification.parse(Api.TASK_BACKEND, f"queue {queue.name!r}", options)
        # The backend stores the results itself, so the executor must not.
        register(make_assignment(queue, run_task, specification.replace(keep_results=None), DeclaredBy.DJANGO_TASKS))
    except DeclarationError as error:
        refuse_declaration(error)


for _task_queue in task_queues.values():
    _assign(_task_queue)
