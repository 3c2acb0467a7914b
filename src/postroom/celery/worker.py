"""Runs a task's event with Celery's tracer, which calls the task and handles its result, retries and canvas.

Unlike Celery, this enforces time limits and ``terminate`` on threads too, by raising an exception in the task. If the
task does not end, a new process takes over the pool, and the old one is killed when its other tasks have ended, or
after about 30 seconds if it stops answering. A ``MemoryError`` fails only its task, as if its process had died.
"""

import logging
import math
import os
from datetime import datetime
from typing import Any, NoReturn

from billiard.einfo import ExceptionWithTraceback
from celery import Celery, Task, exceptions, signals, states
from celery.app import trace
from celery.utils.nodenames import default_nodename
from celery.utils.time import maybe_make_aware
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.serialization import prepare_accept_content
lazy from celery.worker.request import Request

from postroom.base import exception_text
from postroom.base.exception_groups import sole_cause
from postroom.base.policy.blame import ExitKind, stored_exit_kind
from postroom.base.signals import (
    Bury,
    Drop,
    EventCancelled,
    NeedsNewerCode,
    Republished,
    Retry,
    ShuttingDown,
    Signal,
    TooLate,
)
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.extend import Attempt, current_attempt

from . import async_tasks, endings
from .message import TaskMessage, add_body, envelope_of, request_of
from .queues import MAX_RUNS
from .tracer import TraceState, build_tracer, progress

log = logging.getLogger("postroom")


class TaskFailed(Bury):
    """Buries a task whose failure Celery has handled. Sentry and the test helpers report its cause instead."""

    reported = True


class TaskRunner:
    """Runs the tasks of ``app``. It reads Celery's settings once, because each look at them is slow.
    ``sender`` stands for Celery's consumer in signals."""

    def __init__(self, app: Celery, sender: object) -> None:
        self._app = app
        self._sender = sender
        self._accept = prepare_accept_content(app.conf.accept_content)
        self._time_limit, self._soft_time_limit = app.conf.task_time_limit, app.conf.task_soft_time_limit
        self._hostname = default_nodename(None)
        self._tracers: dict[str, tuple[Task, Any]] = {}

    def run(self, message: TaskMessage) -> None:
        """Runs one task with Celery's tracer and time limits, unless it has expired or must not be repeated after a
        crash. Raises a signal such as Bury, Drop or Retry if its event must not simply be acknowledged."""
        task, tracer = self._tracers.get(message.task) or self._prepare(message.task)
        attempt = current_attempt()
        history = attempt.messages[0].headers
        request = self._request(task, message, history)
        hard, soft = request.get("timelimit") or (None, None)
        hard = hard or task.time_limit or self._time_limit
        soft = soft or task.soft_time_limit or self._soft_time_limit
        if h.CRASHES in history and not _runs_again(task, request, history, hard):
            return
        if request["expires"] and self._parse_timestamp(request["expires"]) <= attempt.clock():
            endings.revoke(task, request, "expired")
            raise TooLate("it has expired")
        if signals.task_received.receivers:
            envelope = envelope_of(message, self._accept)
            envelope.delivery_info = request["delivery_info"]
            received = Request(envelope, app=task.app, task=task, hostname=request["hostname"], headers=request)
            signals.task_received.send(sender=self._sender, request=received)
            request = received.request_dict  # as in Celery, the task sees what the receivers have changed
        attempt.max_attempts = 1  # from here on it has started, even if Celery then fails to store its result
        if hard or soft:
            _set_time_limits(attempt, hard, soft)
        run = TraceState()
        pid = os.getpid()
        progress.set(run)
        try:
            _, info, _, _ = tracer(request["id"], request["args"], request["kwargs"], request)
        except BaseException as error:
            if os.getpid() != pid:  # the task has forked
                raise
            if isinstance(error, exceptions.Reject):  # raised by a handler, such as on_success
                _reject(task, request, error)
            if run.outcome is None:
                if isinstance(error, EventCancelled | ShuttingDown):  # the consumer has the ending recorded
                    raise
                _end_untraced(task, request, error if run.error is None else run.error)
            info = run.outcome
        if info is not None:
            _settle(task, request, run.outcome or info)

    def _prepare(self, name: str) -> tuple[Task, Any]:
        task = self._app.tasks.get(name)
        if task is None:
            raise NeedsNewerCode(f"no task {name} is registered")
        async_tasks.make_blocking(task)
        task.__trace__ = build_tracer(self._app, task, self._hostname)
        return self._tracers.setdefault(name, (task, task.__trace__))

    def _request(self, task: Task, message: TaskMessage, history: Headers) -> dict[str, Any]:
        """Returns the request as Celery's worker builds it. If the body is not allowed or unreadable, it stores the
        task's failure and raises Bury. ``history`` has the headers of the event."""
        request = request_of(message, self._hostname, redelivered=_is_redelivered(history))
        try:
            add_body(request, message, self._accept)
        except (ContentDisallowed, DecodeError) as error:
            _fail(task, request, error)
            advice = ""
            if isinstance(error, ContentDisallowed):
                advice = ": add it to accept_content"
                signals.task_rejected.send(sender=self._sender, message=envelope_of(message, self._accept), exc=error)
            raise Bury(exception_text.sentence(error) + advice) from error
        return request

    def _parse_timestamp(self, text: str) -> float:
        moment: float = maybe_make_aware(datetime.fromisoformat(text), self._app.timezone).timestamp()
        return moment


def _is_redelivered(history: Headers) -> bool:
    """Returns whether the event was delivered before. A delivery that only postponed it does not count."""
    if h.GENERATION in history:
        return h.CRASHES in history or h.number(history, h.GENERATION) > h.number(history, h.PUT_OFF)
    return h.CRASHES in history


def _runs_again(task: Task, request: dict[str, Any], history: Headers, time_limit: float | None) -> bool:
    """Returns whether a task runs again after its process has died. Returns False if it had succeeded. If it must
    not be repeated, this stores its failure and raises Bury. ``history`` has the headers of its event."""
    last_error = h.text(history, h.LAST_ERROR)
    exit_kind = stored_exit_kind(last_error)
    overdue = exit_kind is ExitKind.TIME_LIMIT
    lost = exceptions.WorkerLostError(f"Worker exited prematurely: {last_error}.")
    error = exceptions.TimeLimitExceeded(time_limit) if overdue else lost
    if endings.has_ended(task, request, [states.SUCCESS]):
        return False
    if overdue:
        repeatable = not getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout)
    elif exit_kind in (ExitKind.CONSUMER_DIED, ExitKind.STOPPED_BY_CONSUMER, ExitKind.DATABASE_RESET):
        repeatable = True
    else:
        repeatable = _retry_if_lost(task, request, lost)
    crashes = h.number(history, h.CRASHES)
    if task.acks_late and repeatable and crashes < MAX_RUNS:
        return True
    if exit_kind is ExitKind.DATABASE_RESET:  # its tracer has finished, so its callbacks or errbacks are published
        raise Bury(f"{last_error}. Requeue it if its writes are missing")
    if not endings.has_ended(task, request):
        _fail(task, request, error)
    if overdue:
        raise Bury(f"TimeLimitExceeded: it was killed at its time limit of {time_limit} s") from error
    if task.acks_late and repeatable:
        reason = f"That has happened {crashes} times"
    else:
        reason = f"It may have run, and it lacks {'reject_on_worker_lost' if task.acks_late else 'acks_late'}"
    raise Bury(f"{exception_text.sentence(error)} {reason}, so it is not run again") from error


def _retry_if_lost(task: Task, request: dict[str, Any], lost: exceptions.WorkerLostError) -> bool:
    """Publishes a retry and raises Republished if the task has ``retry_on_worker_lost`` and retries left. Otherwise
    returns whether its options ask for a redelivery after the loss of its process."""
    if not getattr(task, "retry_on_worker_lost", False):
        return bool(task.reject_on_worker_lost)
    if task.max_retries is not None and request["retries"] >= task.max_retries:
        return False
    endings.retry(task, request, lost)
    raise Republished(exception_text.sentence(lost))


def _end_untraced(task: Task, request: dict[str, Any], error: BaseException) -> NoReturn:
    """Fails a task with an exception that has escaped from its tracer, and raises Bury. An exit counts as the loss
    of its process, after which the task may run again."""
    failure = error
    if isinstance(error, SystemExit | KeyboardInterrupt | MemoryError):  # these would end a process of Celery's
        failure = exceptions.WorkerLostError(f"Worker exited prematurely: {error!r}.")
        is_open = not endings.has_ended(task, request, [states.SUCCESS])
        if is_open and _retry_if_lost(task, request, failure) and task.acks_late:
            raise Retry(exception_text.sentence(failure), after=0, max_attempts=MAX_RUNS) from error
    _fail(task, request, failure)
    raise Bury(exception_text.sentence(failure)) from error


def _fail(task: Task, request: dict[str, Any], error: BaseException) -> None:
    """Records the task's failure, unless it has succeeded before. If that is impossible here, it raises the task's
    error as the event's last failure, and the consumer has it recorded elsewhere."""
    try:
        if not endings.has_ended(task, request, [states.SUCCESS]):
            endings.fail(task, request, error)
    except Exception as problem:
        log.warning(
            "the failure of %s[%s] is not stored yet in the result backend. Postroom will try again. Reason: %r",
            task.name,
            request["id"],
            problem,
        )
        current_attempt().max_attempts = 1
        # Postroom's result backend raises Retry, which would run the task again.
        if isinstance(sole_cause(error), Signal):
            raise exceptions.BackendError(str(error)) from problem
    else:
        return
    raise error


def _set_time_limits(attempt: Attempt, hard: float | None, soft: float | None) -> None:
    """Sets a task's soft and hard time limits, in seconds, for the consumer to enforce. As in Celery, the soft one
    raises SoftTimeLimitExceeded, and the hard one kills the process without an exception."""
    if soft and (not hard or soft < hard):
        attempt.restart_time_limit(soft, hard - soft if hard else math.inf, exceptions.SoftTimeLimitExceeded)
    else:
        attempt.restart_time_limit(hard, 0.0, None)


def _settle(task: Task, request: dict[str, Any], info: trace.TraceInfo) -> None:
    """Raises the Postroom signal for a task that was rejected, is retried or has failed. A failure drops the event if
    the task lists the error in ``throws``, and otherwise buries it."""
    error = info.retval.exc if isinstance(info.retval, ExceptionWithTraceback) else info.retval
    if info.state == states.REJECTED:
        _reject(task, request, error)
    elif info.state == states.RETRY:
        if isinstance(error.exc, BaseException):
            raise Republished(exception_text.sentence(error.exc)) from error.exc
        raise Republished(str(error))
    elif info.state == states.FAILURE:
        if task.throws and isinstance(error, task.throws):
            raise Drop(f"it raised an error that it expects: {exception_text.sentence(error)}")
        raise TaskFailed(exception_text.sentence(error)) from error


def _reject(task: Task, request: dict[str, Any], rejection: exceptions.Reject) -> NoReturn:
    """Raises Retry if the rejection asks for a requeue and the task has ``acks_late``, as Celery requires. Otherwise
    it stores the failure and raises TaskFailed, where Celery would lose the task."""
    if rejection.requeue and task.acks_late:
        raise Retry("the task has rejected its message", after=0)
    run = progress.get()
    if run is None or run.outcome is None:
        _fail(task, request, rejection)
    raise TaskFailed(f"the task has rejected its message: {rejection.reason}") from rejection
