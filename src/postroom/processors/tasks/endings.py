"""Finishes the result of a task whose event has ended without its handler's knowledge.

If the call of ``on_buried`` is lost, the result stays unfinished.
"""

import logging

from django.core.exceptions import SuspiciousOperation
from django.tasks import TaskResultStatus
from django.tasks.signals import task_finished
from django.utils import timezone

from postroom.django.toolkit import is_per_tenant, on_primary

from .models import StoredResult
from .queues import task_queues
from .results import load, save, to_task_error

log = logging.getLogger(__name__)


def mark_as_failed(
    queue: str, task_id: str, error: BaseException, may_be_running: bool, is_schema_gone: bool
) -> None:
    """Gives an unfinished task the status FAILED, which is the only other final one that Django has. The task was
    cancelled, has expired, has killed its process, or could not be imported. If its schema is gone, no signal is
    sent, because the receivers would use the public tables."""
    task_queue = task_queues.get(queue)
    if task_queue is None or task_queue.backend.keep <= 0:
        return
    if is_schema_gone and is_per_tenant(StoredResult._meta.app_label):
        return  # The result is gone too.
    unfinished = [TaskResultStatus.READY, TaskResultStatus.RUNNING] if may_be_running else [TaskResultStatus.READY]
    row = on_primary(StoredResult._default_manager).filter(pk=task_id)
    if not row.filter(status__in=unfinished).update(status=TaskResultStatus.FAILED, finished_at=timezone.now()):
        return
    try:
        result = load(row.get())
    except (ImportError, SuspiciousOperation) as problem:
        log.warning("task %s has failed, and its error cannot be stored: %s", task_id, problem)
        return
    result.errors.append(to_task_error(error))
    save(result, task_queue.backend.keep)
    if is_schema_gone:
        return
    try:
        raise error
    except BaseException:  # noqa: BLE001 - Django's receiver logs the exception that is being handled.
        task_finished.send_robust(type(task_queue.backend), task_result=result)
