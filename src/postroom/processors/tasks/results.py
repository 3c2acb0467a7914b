"""Between Django's ``TaskResult`` and its row."""

import json
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from functools import lru_cache
from traceback import format_exception
from typing import Any

from django.core.exceptions import SuspiciousOperation
from django.db import connections, router
from django.utils import timezone
from django.utils.module_loading import import_string

from postroom.base.system.annotations import signature

from .api import Task, TaskError, TaskResult, TaskResultStatus
from .models import StoredResult

MOST_TRACEBACK = 16_384

_SAME = ("id", "backend", "enqueued_at", "started_at", "last_attempted_at", "finished_at")
"""What a result and its row call the same."""

# These run for every task. The ORM would take longer to build them than the database takes to run them.
_CHANGING = ("status", "data", "started_at", "last_attempted_at", "finished_at", "expires_at")
_UPDATE = f"UPDATE postroom_task_result SET {', '.join(f'{name} = %s' for name in _CHANGING)} WHERE id = %s"  # noqa: S608
_NO_WAIT = "set_config('synchronous_commit', 'off', true)"  # this statement's commit does not wait for the disk
_FIRST_START = (
    f"{_UPDATE} AND backend = %s AND queue_name = %s AND task = %s AND priority = %s AND data = %s"
    f" AND status = 'READY' AND started_at IS NULL RETURNING enqueued_at, {_NO_WAIT}"
)

_signature = lru_cache(1024)(signature)


def task_at(path: str) -> Any:
    """The task of this name. Raises ImportError, and SuspiciousOperation for anything that is no task, so that nobody
    can run other functions by an event."""
    task = import_string(path)
    if not isinstance(task, Task):
        raise SuspiciousOperation(f"{path} is no task: decorate it with @task")
    return task


def check_arguments(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raises TypeError if the task does not take them."""
    context = [None] if task.takes_context else []
    _signature(task.func).bind(*context, *args, **kwargs)


def with_options(task: Any, **options: Any) -> Any:
    """Returns ``task.using(**options)``. That validates the task again, so it is left out if nothing would change."""
    return task if all(getattr(task, name) == value for name, value in options.items()) else task.using(**options)


def new_result(
    task: "Task[Any, Any]", backend: str, args: Sequence[Any], kwargs: Mapping[str, Any], enqueued_at: datetime
) -> "TaskResult[Any, Any]":
    """The result of a task that has not run yet. Its id is that of its event, which may not exist yet."""
    return TaskResult(
        task=task,
        id="",
        status=TaskResultStatus.READY,
        enqueued_at=enqueued_at,
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=list(args),
        kwargs=dict(kwargs),
        backend=backend,
        errors=[],
        worker_ids=[],
    )


def change(result: "TaskResult[Any, Any]", **fields: Any) -> None:
    """Django's results are frozen for applications. Backends change them."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def save(result: "TaskResult[Any, Any]", keep: float, new: bool = False) -> None:
    """Stores the result, unless ``keep`` is 0. It is deleted ``keep`` seconds after the task was to run, or after its
    latest change."""
    if keep <= 0:
        return
    changing = _changing(result, keep)
    if not new:
        database = connections[router.db_for_write(StoredResult)]
        with database.cursor() as cursor:
            cursor.execute(_UPDATE, [*_for_database(database, changing), result.id])
            if cursor.rowcount:
                return
    task = result.task
    StoredResult(
        id=result.id,
        backend=result.backend,
        enqueued_at=result.enqueued_at,
        queue_name=task.queue_name,
        task=task.module_path,
        priority=task.priority,
        run_after=task.run_after,
        **dict(zip(_CHANGING, changing, strict=True)),
    ).save(force_insert=new)


def save_first_start(result: "TaskResult[Any, Any]", keep: float) -> bool:
    """Stores a running result without reading its row first, and gives it the row's ``enqueued_at``. Returns False
    and stores nothing if the row is not as ``enqueue`` has left it, or the database is not PostgreSQL.

    The statement does not wait for the disk. If the server crashes before its next commit, the task is READY again,
    and its event is still in the queue."""
    database = connections[router.db_for_write(StoredResult)]
    # In a transaction, the setting would apply to what the task writes too.
    if database.vendor != "postgresql" or not database.get_autocommit():
        return False
    task = result.task
    enqueued: list[Any] = [result.id, result.backend, task.queue_name, task.module_path, task.priority]
    with database.cursor() as cursor:
        cursor.execute(_FIRST_START, [*_changing(result, keep), *enqueued, _data(result, [])])
        row = cursor.fetchone()
    if row is not None:
        change(result, enqueued_at=row[0])
    return row is not None


def _changing(result: "TaskResult[Any, Any]", keep: float) -> list[Any]:
    """Returns the values of the columns in ``_CHANGING``."""
    now = timezone.now()
    expires_at = max(now, result.task.run_after or now) + timedelta(seconds=keep)
    times = (result.started_at, result.last_attempted_at, result.finished_at, expires_at)
    return [str(result.status), _data(result, result.worker_ids), *times]


def _data(result: "TaskResult[Any, Any]", worker_ids: list[str]) -> str:
    data = {
        "args": result.args,
        "kwargs": result.kwargs,
        "errors": [[error.exception_class_path, error.traceback] for error in result.errors],
        "worker_ids": worker_ids,
        "return_value": result._return_value,  # type: ignore[attr-defined]
    }
    return json.dumps(data)


def _for_database(database: Any, values: list[Any]) -> list[Any]:
    adapt = database.ops.adapt_datetimefield_value
    return [adapt(value) if isinstance(value, datetime) else value for value in values]


def load(row: StoredResult) -> "TaskResult[Any, Any]":
    """The result in this row. Raises as ``task_at``."""
    data = json.loads(row.data)
    task = with_options(
        task_at(row.task),
        priority=row.priority,
        queue_name=row.queue_name,
        run_after=row.run_after,
        backend=row.backend,
    )
    result = new_result(task, row.backend, data["args"], data["kwargs"], row.enqueued_at)
    change(
        result,
        **{name: getattr(row, name) for name in _SAME},
        status=TaskResultStatus(row.status),
        errors=[TaskError(exception_class_path=path, traceback=text) for path, text in data["errors"]],
        worker_ids=data["worker_ids"],
        _return_value=data["return_value"],
    )
    return result


def error_of(error: BaseException) -> TaskError:
    """The exception as results have it. A long traceback loses its beginning."""
    kind = type(error)
    text = "".join(format_exception(error))[-MOST_TRACEBACK:]
    return TaskError(exception_class_path=f"{kind.__module__}.{kind.__qualname__}", traceback=text)


def delete_old() -> None:
    StoredResult._default_manager.filter(expires_at__lt=timezone.now()).delete()
