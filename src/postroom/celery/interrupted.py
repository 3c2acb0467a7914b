"""Does for a task that has no outcome what the main process of Celery's worker would do: stores its state, continues
its canvas and sends its signals."""

from typing import Any

from billiard.einfo import ExceptionInfo
from celery import Task, signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError

from postroom.base import exception_text
from postroom.base.policy import blame
from postroom.base.signals import Bury
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers

from .backend import Backend
from .queues import MAX_RUNS


def runs_again(task: Task, request: dict[str, Any], history: Headers, time_limit: float | None) -> bool:
    """Returns whether a task runs again after its process has died. Returns False if it had succeeded, or after
    publishing its retry as a new event. If it must not be repeated, this stores its failure and raises Bury.
    ``history`` has the headers of its event."""
    how = h.text(history, h.LAST_ERROR)
    overdue = how.endswith(blame.OVERDUE)
    if _has_succeeded(task, request):
        return False
    if overdue:
        repeatable = not getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout)
    elif how.endswith((blame.WITH_CONSUMER, blame.BY_CONSUMER, blame.REWOUND)):
        repeatable = True
    elif _is_retried(task, request):
        return False
    else:
        repeatable = bool(task.reject_on_worker_lost)
    crashes = h.number(history, h.CRASHES)
    if task.acks_late and repeatable and crashes < MAX_RUNS:
        return True
    error = TimeLimitExceeded(time_limit) if overdue else WorkerLostError(f"Worker exited prematurely: {how}.")
    fail(task, request, error)
    if overdue:
        raise Bury(f"TimeLimitExceeded: it was killed at its time limit of {time_limit} s") from error
    if task.acks_late and repeatable:
        why = f"That has happened {crashes} times"
    else:
        why = f"It may have run, and it lacks {'reject_on_worker_lost' if task.acks_late else 'acks_late'}"
    raise Bury(f"{exception_text.sentence(error)} {why}, so it is not run again") from error


def fail(task: Task, request: dict[str, Any], error: Exception) -> None:
    """Stores a task's failure, calls its errbacks and sends ``task_failure``. For TimeLimitExceeded it also calls the
    task's ``on_failure`` and ``after_return``."""
    context = Context(request)
    try:
        raise error
    except Exception:  # noqa: BLE001 - ExceptionInfo reads the exception that is being handled
        info = ExceptionInfo()
    task.backend.mark_as_failure(context.id, error, request=context, store_result=_stores_errors(task, context))
    task.request_stack.push(context)
    try:
        if isinstance(error, TimeLimitExceeded):
            task.on_failure(error, context.id, context.args, context.kwargs, info)
            task.after_return(states.FAILURE, error, context.id, context.args, context.kwargs, None)
        signals.task_failure.send(
            sender=task,
            task_id=context.id,
            exception=error,
            args=context.args,
            kwargs=context.kwargs,
            traceback=error.__traceback__,
            einfo=info,
        )
    finally:
        task.request_stack.pop()


def revoke(task: Task, request: dict[str, Any], reason: str, signum: int | None = None) -> None:
    """Stores that the task is revoked, and sends ``task_revoked``. ``signum`` is given if it was terminated."""
    context = Context(request)
    options = {"request": context, "store_result": _stores_errors(task, context)}
    if context.chain:  # mark_as_revoked skips the later tasks, and a chord would wait for the last one for ever
        error = TaskRevokedError(reason)
        task.backend.mark_as_failure(context.id, error, call_errbacks=False, state=states.REVOKED, **options)
    else:
        task.backend.mark_as_revoked(context.id, reason, **options)
    terminated = signum is not None
    signals.task_revoked.send(
        task, request=context, terminated=terminated, signum=signum, expired=reason == "expired"
    )


def _has_succeeded(task: Task, request: dict[str, Any]) -> bool:
    """Returns whether the result backend has the task's success. If so, and the backend is Postroom's, it also counts
    the task in its chord, because the process may have died before that."""
    backend, context = task.backend, Context(request)
    if isinstance(backend, DisabledBackend) or backend.as_uri() == "rpc://":
        return False
    stored = backend.get_task_meta(context.id, cache=False)
    if stored["status"] != states.SUCCESS:
        return False
    if context.chord and isinstance(backend, Backend):  # other backends would count the task twice
        backend.on_chord_part_return(context, states.SUCCESS, stored["result"])
    return True


def _is_retried(task: Task, request: dict[str, Any]) -> bool:
    """Publishes a retry if the task has ``retry_on_worker_lost`` and retries left. Returns whether it did."""
    context = Context(request)
    if not getattr(task, "retry_on_worker_lost", False):
        return False
    if task.max_retries is not None and context.retries >= task.max_retries:
        return False
    retry = task.signature_from_request(context, countdown=task.default_retry_delay, retries=context.retries + 1)
    if _stores_errors(task, context):
        task.backend.mark_as_retry(context.id, WorkerLostError("Worker exited prematurely."), request=context)
    retry.apply_async()
    return True


def _stores_errors(task: Task, context: Context) -> bool:
    ignores = context.get("ignore_result")
    return not (task.ignore_result if ignores is None else ignores) or bool(task.store_errors_even_if_ignored)
