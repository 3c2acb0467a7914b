"""Runs tasks, and keeps their results up to date."""

import logging
import os
import socket
from datetime import UTC, datetime
from typing import Any

from django.conf import settings
from django.db import DatabaseError
from django.utils import timezone

from postroom import (
    Bury,
    DeadLetter,
    Drop,
    Event,
    NeedsNewerCode,
    Retry,
    RetryRule,
    assign_queue,
    current_event,
    on_buried,
)
from postroom.processors.hourly import hourly

from .api import TaskContext, TaskResult, TaskResultStatus, normalize_json, task_finished, task_started
from .calls import TaskCall
from .models import StoredResult
from .options import OF_WORKERS, RulesOfRunningTask, running_task
from .queues import TaskQueue, task_queues
from .results import (
    change,
    check_arguments,
    delete_old,
    error_of,
    load,
    new_result,
    save,
    save_first_start,
    task_at,
    with_options,
)

log = logging.getLogger(__name__)


_delete_old = hourly(delete_old)


def run_task(event: TaskCall) -> None:
    """Runs a task, and raises what it raised, so that it is tried again. Between two attempts a task is READY. After
    the last one it is FAILED."""
    _check_known(event)
    meta = current_event()
    task_queue = task_queues[meta.queue]
    if task_queue.backend.keep > 0:
        _delete_old()
    result = _started(event, meta, task_queue)
    running_task.set(result.task)
    task_started.send_robust(type(task_queue.backend), task_result=result)
    try:
        returned = _call(result)
    except BaseException as error:
        _fail(result, error, meta.attempt, task_queue)
        raise
    change(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=returned)
    save(result, task_queue.backend.keep)
    task_finished.send_robust(type(task_queue.backend), task_result=result)


for _each in task_queues.values():
    _options = {name: value for name, value in _each.backend.options.items() if name in OF_WORKERS}
    assign_queue(_each.queue, retry_rules=RulesOfRunningTask(_each.backend.retry_rules()), **_options)(run_task)


def _check_known(event: TaskCall) -> None:
    """Raises NeedsNewerCode if the task cannot be imported here, or does not take these arguments. During a deploy,
    the web servers may have newer code than this worker."""
    try:
        check_arguments(task_at(event.task), event.args, event.kwargs)
    except Exception as error:
        raise NeedsNewerCode(f"{event.task} cannot run here: {type(error).__name__}: {error}") from error


def _started(event: TaskCall, meta: Event, task_queue: TaskQueue) -> "TaskResult[Any, Any]":
    """Stores that the task is running, and returns its result. Raises Drop if it has succeeded already."""
    keep = task_queue.backend.keep
    if keep > 0 and meta.attempt == 1:
        result = _running(_new(event, meta, task_queue), meta.attempt)
        if save_first_start(result, keep):
            return result
    result = _running(_stored(meta, task_queue) or _new(event, meta, task_queue), meta.attempt)
    save(result, keep)
    return result


def _stored(meta: Event, task_queue: TaskQueue) -> "TaskResult[Any, Any] | None":
    """Raises Drop if the task has succeeded already."""
    row = StoredResult._default_manager.filter(pk=meta.id).first() if task_queue.backend.keep > 0 else None
    if row is None:
        return None
    if row.status == TaskResultStatus.SUCCESSFUL:
        raise Drop("the task has succeeded already")
    return load(row)


def _new(event: TaskCall, meta: Event, task_queue: TaskQueue) -> "TaskResult[Any, Any]":
    """Returns the result that the event describes. A task has no row if none are kept, it has expired, or another
    program published the task."""
    backend = task_queue.backend.alias
    task = with_options(
        task_at(event.task),
        priority=event.priority,
        queue_name=task_queue.name,
        run_after=event.run_after,
        backend=backend,
    )
    published = datetime.fromtimestamp(meta.published, UTC if settings.USE_TZ else None)
    result = new_result(task, backend, event.args, event.kwargs, published)
    change(result, id=meta.id)
    return result


def _running(result: "TaskResult[Any, Any]", attempt: int) -> "TaskResult[Any, Any]":
    """Marks the result as running. Django counts attempts by their workers. An attempt that did not count is
    replaced, and a requeued dead letter begins again."""
    now = timezone.now()
    earlier = [*result.worker_ids, *[""] * attempt][: attempt - 1]
    change(
        result,
        status=TaskResultStatus.RUNNING,
        started_at=result.started_at or now,
        last_attempted_at=now,
        finished_at=None,
        worker_ids=[*earlier, f"{socket.gethostname()}:{os.getpid()}"],
        errors=result.errors[: attempt - 1],
    )
    return result


def _call(result: "TaskResult[Any, Any]") -> Any:
    context: list[Any] = [TaskContext(task_result=result)] if result.task.takes_context else []
    returned = result.task.call(*context, *result.args, **result.kwargs)
    try:
        return normalize_json(returned)
    except (TypeError, ValueError) as error:
        # The task has done its work. It must not do it again.
        raise Bury(f"{result.task.module_path} returned something that is no JSON: {error}") from error


def _fail(result: "TaskResult[Any, Any]", error: BaseException, attempt: int, task_queue: TaskQueue) -> None:
    counted = not isinstance(error, Retry) or error.max_attempts is not None
    ended = counted and attempt >= _most_attempts(error, task_queue)
    if counted:
        cause = error.__cause__ if isinstance(error, Bury) else None
        result.errors.append(error_of(cause or error))
    change(
        result,
        status=TaskResultStatus.FAILED if ended else TaskResultStatus.READY,
        finished_at=timezone.now() if ended else None,
    )
    try:
        save(result, task_queue.backend.keep)
    except DatabaseError:  # the next attempt stores it, or `note_burial`
        log.exception("the result of task %s cannot be stored", result.id)
    if ended:
        task_finished.send_robust(type(task_queue.backend), task_result=result)


def _most_attempts(error: BaseException, task_queue: TaskQueue) -> int:
    """After how many attempts the task is given up, if the last one raised ``error``."""
    if isinstance(error, Bury | Drop):
        return 1
    if isinstance(error, Retry):
        return error.max_attempts or task_queue.queue.max_attempts
    rules = RulesOfRunningTask(task_queue.backend.retry_rules())
    rule = next((rules[kind] for kind in type(error).__mro__ if kind in rules), RetryRule())
    return 1 if rule.drop else rule.max_attempts or task_queue.queue.max_attempts


@on_buried
def note_burial(letter: DeadLetter) -> None:
    """Tasks that were given up without an exception of their own: they killed their process, or no worker knows
    them."""
    task_queue = task_queues.get(letter.queue)
    if task_queue is None or task_queue.backend.keep <= 0:
        return
    row = StoredResult._default_manager.filter(pk=letter.id)
    unfinished = row.filter(status__in=(TaskResultStatus.READY, TaskResultStatus.RUNNING))
    if not unfinished.update(status=TaskResultStatus.FAILED, finished_at=timezone.now()):
        return
    result = load(row.get())  # raises if the task cannot be imported here
    result.errors.append(error_of(Bury(letter.reason)))
    save(result, task_queue.backend.keep)
    task_finished.send_robust(type(task_queue.backend), task_result=result)
