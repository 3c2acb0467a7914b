"""Creates Django's ``TaskResult`` objects, saves them as ``StoredResult`` rows, and loads them."""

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

from postroom.django.toolkit import signature

from .api import Task, TaskError, TaskResult, TaskResultStatus
from .models import StoredResult

MAX_TRACEBACK_LENGTH = 16_384

_SHARED_FIELDS = ("id", "backend", "enqueued_at", "started_at", "last_attempted_at", "finished_at")
"""The fields that have the same name in ``TaskResult`` and in ``StoredResult``."""

# These statements run for every task. The ORM would take longer to build them than the database takes to run them.
_MUTABLE_COLUMNS = ("status", "data", "started_at", "last_attempted_at", "finished_at", "expires_at")
_ASSIGNMENTS = ", ".join(f"{name} = %s" for name in _MUTABLE_COLUMNS)
_UPDATE_SQL = f"UPDATE postroom_task_result SET {_ASSIGNMENTS} WHERE id = %s"  # noqa: S608
_ASYNC_COMMIT = "set_config('synchronous_commit', 'off', true)"  # the commit does not wait for the disk
_FIRST_START_SQL = (
    f"{_UPDATE_SQL} AND backend = %s AND queue_name = %s AND task = %s AND priority = %s AND data = %s"
    f" AND status = 'READY' AND started_at IS NULL RETURNING enqueued_at, {_ASYNC_COMMIT}"
)

_signature = lru_cache(1024)(signature)


def import_task(path: str) -> Any:
    """Imports the task with this dotted path. Raises ImportError, or SuspiciousOperation if the object is not a task,
    so that an event cannot run arbitrary functions."""
    task = import_string(path)
    if not isinstance(task, Task):
        raise SuspiciousOperation(f"{path} is not a task: decorate it with @task")
    return task


def check_arguments(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raises TypeError if the arguments do not match the signature of the task's function."""
    context = [None] if task.takes_context else []
    _signature(task.func).bind(*context, *args, **kwargs)


def with_options(task: Any, **options: Any) -> Any:
    """Returns ``task.using(**options)``, or the task itself if no option differs, which avoids validating it
    again."""
    return task if all(getattr(task, name) == value for name, value in options.items()) else task.using(**options)


def new_result(
    task: "Task[Any, Any]", backend: str, args: Sequence[Any], kwargs: Mapping[str, Any], enqueued_at: datetime
) -> "TaskResult[Any, Any]":
    """Returns a READY result for the task. Its id is empty until the caller sets it to the id of the event."""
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


def set_fields(result: "TaskResult[Any, Any]", **fields: Any) -> None:
    """Sets fields of a result, bypassing the frozen dataclass as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def save(result: "TaskResult[Any, Any]", keep: float, new: bool = False) -> None:
    """Stores the result, unless ``keep`` is 0. It is deleted ``keep`` seconds after the task was to run, or after its
    latest change."""
    if keep <= 0:
        return
    values_to_save = _mutable_values(result, keep)
    if not new:
        database = connections[router.db_for_write(StoredResult)]
        with database.cursor() as cursor:
            cursor.execute(_UPDATE_SQL, [*_adapt_datetimes(database, values_to_save), result.id])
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
        **dict(zip(_MUTABLE_COLUMNS, values_to_save, strict=True)),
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
        cursor.execute(_FIRST_START_SQL, [*_mutable_values(result, keep), *enqueued, _encode_data(result, [])])
        row = cursor.fetchone()
    if row is not None:
        set_fields(result, enqueued_at=row[0])
    return row is not None


def _mutable_values(result: "TaskResult[Any, Any]", keep: float) -> list[Any]:
    """Returns the values of the columns in ``_MUTABLE_COLUMNS``."""
    now = timezone.now()
    expires_at = max(now, result.task.run_after or now) + timedelta(seconds=keep)
    times = (result.started_at, result.last_attempted_at, result.finished_at, expires_at)
    return [str(result.status), _encode_data(result, result.worker_ids), *times]


def _encode_data(result: "TaskResult[Any, Any]", worker_ids: list[str]) -> str:
    """Returns the JSON for the column ``data``, with the given worker ids."""
    data = {
        "args": result.args,
        "kwargs": result.kwargs,
        "errors": [[error.exception_class_path, error.traceback] for error in result.errors],
        "worker_ids": worker_ids,
        "return_value": result._return_value,  # type: ignore[attr-defined]
    }
    return json.dumps(data)


def _adapt_datetimes(database: Any, values: list[Any]) -> list[Any]:
    """Returns the values, with each datetime converted for the database's driver."""
    adapt = database.ops.adapt_datetimefield_value
    return [adapt(value) if isinstance(value, datetime) else value for value in values]


def load(row: StoredResult) -> "TaskResult[Any, Any]":
    """Returns the ``TaskResult`` that a row stores. Raises what ``import_task`` raises."""
    data = json.loads(row.data)
    task = with_options(
        import_task(row.task),
        priority=row.priority,
        queue_name=row.queue_name,
        run_after=row.run_after,
        backend=row.backend,
    )
    result = new_result(task, row.backend, data["args"], data["kwargs"], row.enqueued_at)
    set_fields(
        result,
        **{name: getattr(row, name) for name in _SHARED_FIELDS},
        status=TaskResultStatus(row.status),
        errors=[TaskError(exception_class_path=path, traceback=text) for path, text in data["errors"]],
        worker_ids=data["worker_ids"],
        _return_value=data["return_value"],
    )
    return result


def to_task_error(error: BaseException) -> TaskError:
    """Converts an exception to a ``TaskError``. Only the end of a long traceback is kept."""
    kind = type(error)
    text = "".join(format_exception(error))[-MAX_TRACEBACK_LENGTH:]
    return TaskError(exception_class_path=f"{kind.__module__}.{kind.__qualname__}", traceback=text)
