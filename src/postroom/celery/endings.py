"""Gives a task its final state if Celery's tracer has not, as the main process of Celery's worker would.

The handler does that itself when it can, and then returns or raises ``Bury`` or ``Drop``. The consumer marks every
other ending as ``UNRECORDED``, and keeps the event until ``record`` has succeeded in another process.

A consumer that is cut off for over a minute counts as dead. If its task still succeeds, it gets both its errback and
its callback, and its dead letter lacks the error's message. After a kill, tasks that were about to start count as
lost too. A task that runs while PostgreSQL crashes, fails over or moves may have lost its writes: unless its success
is stored, it becomes a dead letter, or runs again with ``acks_late``.
"""

import logging
import signal
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import msgspec
from billiard.einfo import ExceptionInfo
from celery import Celery, Task, signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import NotRegistered, Retry, TaskRevokedError, TimeLimitExceeded, WorkerLostError
from celery.utils.nodenames import default_nodename
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.serialization import prepare_accept_content

from postroom.base.system.application_log import log_to_application
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.states import Outcome
from postroom.errors import PostroomError
from postroom.extend import Ending

from .backend import Backend
from .message import TaskMessage, add_body, envelope_of, request_of

log = logging.getLogger("postroom")

RECORD_TIMEOUT: Final = 86400.0
"""Seconds after which a task's event is released although its final state could not be stored."""
OUTCOMES: Final = (states.SUCCESS, states.FAILURE)
"""The stored states that prove that a task has ended. ``revoke()`` stores REVOKED in advance."""


class ResultNotStored(Exception):
    """A task has succeeded and its callbacks are published, but the result backend has failed to store its result."""


def record(app: Celery, ending: Ending, sender: object) -> None:
    """Records an ending that the task's handler has not seen, unless the task has ended before. ``sender`` stands for
    Celery's consumer in signals."""
    message = ending.message
    if not message.body:
        mark_as_revoked(app, message.id)
        return
    if not ending.is_by_caller and time.time() > (h.moment(message.headers, h.DIED) or 0.0) + RECORD_TIMEOUT:
        log.error(
            "task %s %s has ended, but its state could not be stored for a day, so Postroom has stopped trying. Its "
            "AsyncResult will never be ready. Check Celery's result backend",
            ending.queue,
            message.id,
        )
        return
    call = msgspec.json.decode(message.body, type=TaskMessage)
    task, request = describe(app, call)
    if ending.is_context_gone:
        _store_without_callbacks(task, request, ending)
    elif ending.is_by_caller:
        if not has_ended(task, request, states.READY_STATES):
            revoke(task, request, "revoked")
    elif ending.outcome is Outcome.CANCELLED:
        if not has_ended(task, request):
            revoke(task, request, "terminated", signal.SIGTERM)
    elif call.task not in app.tasks:
        error = NotRegistered(call.task)
        fail(task, request, error)
        envelope = envelope_of(call, prepare_accept_content(app.conf.accept_content))
        signals.task_unknown.send(sender=sender, message=envelope, exc=error, name=call.task, id=request["id"])
    elif not has_ended(task, request, [states.SUCCESS]):  # after a stored failure, the errbacks may be missing
        fail(task, request, _exception_of(task, h.text(message.headers, h.LAST_ERROR)))


def _store_without_callbacks(task: Task, request: dict[str, Any], ending: Ending) -> None:
    """Stores the final state of a task whose schema is gone. Its errbacks and the receivers of its signals would use
    the public tables, so they are not called."""
    context = Context(request)
    state = states.FAILURE
    error: Exception = PostroomError(ending.reason)
    if ending.outcome is Outcome.CANCELLED:
        state = states.REVOKED
        error = TaskRevokedError("revoked")
    try:
        if not has_ended(task, request):
            options = {"request": context, "store_result": _stores_errors(task, context)}
            task.backend.mark_as_failure(context.id, error, call_errbacks=False, state=state, **options)
    except Exception:  # The table of the result backend may have been in that schema.
        log.warning("the state of task %s cannot be stored, and its schema is gone", context.id, exc_info=True)


def mark_as_revoked(app: Celery, task_id: str) -> None:
    """Stores that a task is revoked, unless it has started."""
    with suppress(NotImplementedError):  # there is no result backend
        if app.backend.get_state(task_id) in (states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED):
            app.backend.mark_as_revoked(task_id, reason="revoked")


def describe(app: Celery, message: TaskMessage) -> tuple[Task, dict[str, Any]]:
    """Returns the task and the request of a call that will not run. An unknown task is represented by one with the
    application's defaults, and the request lacks a body that cannot be read."""
    task = app.tasks.get(message.task)
    if task is None:
        task = type("UnknownTask", (Task,), {"name": message.task})()
        task.bind(app)
    request = request_of(message, default_nodename(None), redelivered=False)
    with suppress(ContentDisallowed, DecodeError):
        add_body(request, message, prepare_accept_content(app.conf.accept_content))
    return task, request


def has_ended(task: Task, request: dict[str, Any], among: Collection[str] = OUTCOMES) -> bool:
    """Returns whether the result backend has one of these states for the task. If so, and the backend is Postroom's,
    it also counts the task in its chord, because the task may have been interrupted before that."""
    backend = task.backend
    context = Context(request)
    if isinstance(backend, DisabledBackend) or backend.as_uri() == "rpc://":
        return False
    stored = backend.get_task_meta(context.id, cache=False)
    if stored["status"] not in among:
        return False
    if context.chord and isinstance(backend, Backend):  # other backends would count the task twice
        backend.on_chord_part_return(context, stored["status"], stored["result"])
    return True


def fail(task: Task, request: dict[str, Any], error: BaseException) -> None:
    """Stores a task's failure, fails its chain and its chord, calls its errbacks and sends ``task_failure``. It calls
    the task's handlers only for the errors for which Celery does. Raises if the backend or the broker fails."""
    context = Context(request)
    info = _info_of(error)
    if isinstance(error, ResultNotStored):  # its successors are running
        context.errbacks = context.chain = None
    task.backend.mark_as_failure(context.id, error, request=context, store_result=_stores_errors(task, context))
    with _as_current(task, context):
        if isinstance(error, TimeLimitExceeded | ResultNotStored):
            _call_handler(task, task.on_failure, error, context.id, context.args, context.kwargs, info)
        if isinstance(error, TimeLimitExceeded):
            _call_handler(
                task, task.after_return, states.FAILURE, error, context.id, context.args, context.kwargs, None
            )
        send_failure(task, context, error)
    text = f"Task {task.name}[{context.id}] failed: {error!r}"
    log_to_application("celery.worker.request", logging.ERROR, text, "", {})


def send_failure(task: Task, context: Context, error: BaseException) -> None:
    signals.task_failure.send(
        sender=task,
        task_id=context.id,
        exception=error,
        args=context.args,
        kwargs=context.kwargs,
        einfo=_info_of(error),
        traceback=error.__traceback__,
    )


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


def retry(task: Task, request: dict[str, Any], error: WorkerLostError) -> None:
    """Publishes the retry of a task that has lost its process, calls ``on_retry`` and sends ``task_retry``."""
    context = Context(request)
    info = _info_of(error)
    countdown = task.default_retry_delay
    if _stores_errors(task, context):
        task.backend.mark_as_retry(context.id, error, request=context)
    task.signature_from_request(context, countdown=countdown, retries=context.retries + 1).apply_async()
    with _as_current(task, context):
        _call_handler(task, task.on_retry, error, context.id, context.args, context.kwargs, info)
        signals.task_retry.send(task, request=context, reason=Retry(exc=error, when=countdown), einfo=info)


def _exception_of(task: Task, last_error: str) -> BaseException:
    """Returns an exception for the header ``LAST_ERROR``, which has a type and a message, or describes a crash."""
    info = ErrorInfo.from_stored(last_error)
    if not info.type:
        lost: BaseException = WorkerLostError(f"Worker exited prematurely: {last_error}.")
        return lost
    if info.type == ResultNotStored.__name__:
        return ResultNotStored(info.message)
    module, _, name = info.type.rpartition(".")
    stored = {"exc_module": module or "builtins", "exc_type": name, "exc_message": [info.message]}
    error: BaseException = task.backend.exception_to_python(stored)
    return error


def _info_of(error: BaseException) -> ExceptionInfo:
    try:
        raise error
    except BaseException:  # noqa: BLE001 - ExceptionInfo reads the exception that is being handled
        return ExceptionInfo()


@contextmanager
def _as_current(task: Task, context: Context) -> Iterator[None]:
    task.request_stack.push(context)
    try:
        yield
    finally:
        task.request_stack.pop()


def _call_handler(task: Task, handler: Callable[..., object], *arguments: object) -> None:
    """Calls a handler of the task and only logs its exception, because the task's state is already stored."""
    try:
        handler(*arguments)
    except Exception:
        log.exception(
            "a callback of the task %s[%s], such as on_failure, raised an error. The task's state is not affected",
            task.name,
            task.request.id,
        )


def _stores_errors(task: Task, context: Context) -> bool:
    ignores = context.get("ignore_result")
    if ignores is None:
        ignores = task.ignore_result
    return not ignores or bool(task.store_errors_even_if_ignored)
