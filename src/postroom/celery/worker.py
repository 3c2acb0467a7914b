"""Runs a task's event with Celery's tracer, which calls the task and handles its result, retries and canvas."""

import math
import os
import signal
from datetime import datetime
from typing import Any

from billiard.einfo import ExceptionWithTraceback
from celery import Celery, Task, exceptions, signals, states
from celery.app import trace
from celery.app.task import Context
from celery.utils.nodenames import default_nodename
from celery.utils.time import maybe_make_aware
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.serialization import prepare_accept_content

from postroom.base import exception_text
from postroom.base.signals import Bury, Drop, EventCancelled, NeedsNewerCode, Republished, Retry
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.extend import Attempt, current_attempt

from . import async_tasks, interrupted
from .message import TaskMessage, body_of, headers_of, properties_of


class TaskFailed(Bury):
    """Buries a task whose failure Celery has handled. Sentry and the test helpers report its cause instead."""

    reported = True


class TaskRunner:
    """Runs the tasks of ``app``. It reads Celery's settings once, because each look at them is slow."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._accept = prepare_accept_content(app.conf.accept_content)
        self._time_limit, self._soft_time_limit = app.conf.task_time_limit, app.conf.task_soft_time_limit
        self._hostname = default_nodename(None)
        self._tracers: dict[str, tuple[Task, Any]] = {}
        self._pid = os.getpid()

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
        if h.CRASHES in history and not interrupted.runs_again(task, request, history, hard):
            return
        if signals.task_received.receivers:
            signals.task_received.send(sender=None, request=Context(request, name=task.name, task_name=task.name))
        if request["expires"] and self._moment(request["expires"]) <= attempt.clock():
            interrupted.revoke(task, request, "expired")
            raise Drop("it has expired")
        attempt.max_attempts = 1  # from here on it has started, even if Celery then fails to store its result
        if hard or soft:
            _limit(attempt, hard, soft)
        try:
            _, info, _, _ = tracer(request["id"], request["args"], request["kwargs"], request)
        except EventCancelled:
            interrupted.revoke(task, request, "terminated", signal.SIGTERM)
            raise
        except exceptions.Reject as rejection:  # raised by a handler, such as on_success
            _reject(task, request, rejection)
        except (SystemExit, KeyboardInterrupt, MemoryError) as error:  # these would end a process of Celery's
            if os.getpid() == self._pid:
                lost = exceptions.WorkerLostError(f"Worker exited prematurely: {error!r}.")
                interrupted.fail(task, request, lost)
                raise Bury(exception_text.sentence(lost)) from error
            raise
        else:
            if info is not None:
                _settle(task, request, info)

    def _prepare(self, name: str) -> tuple[Task, Any]:
        task = self._app.tasks.get(name)
        if task is None:
            raise NeedsNewerCode(f"no task {name} is registered")
        async_tasks.make_blocking(task)
        # Sentry's integration replaces this function, so it is looked up now.
        task.__trace__ = trace.build_tracer(name, task, self._app.loader, self._hostname, app=self._app)
        return self._tracers.setdefault(name, (task, task.__trace__))

    def _request(self, task: Task, message: TaskMessage, history: Headers) -> dict[str, Any]:
        """Returns the request as Celery's worker builds it. If the body is not allowed or unreadable, it stores the
        task's failure and raises Bury. ``history`` has the headers of the event."""
        request, properties = headers_of(message), properties_of(message)
        try:
            args, kwargs, canvas = body_of(message, self._accept)
        except (ContentDisallowed, DecodeError) as error:
            interrupted.fail(task, request, error)
            advice = ": add it to accept_content" if isinstance(error, ContentDisallowed) else ""
            raise Bury(exception_text.sentence(error) + advice) from error
        route = properties.get("delivery_info") or {}
        request.update(canvas)
        request.update(
            args=args,
            kwargs=kwargs,
            hostname=self._hostname,
            is_eager=False,
            properties=properties,
            reply_to=properties.get("reply_to"),
            correlation_id=properties.get("correlation_id"),
            delivery_info={
                "exchange": route.get("exchange"),
                "routing_key": route.get("routing_key"),
                "priority": properties.get("priority"),
                "redelivered": _is_redelivered(history),
            },
        )
        return request

    def _moment(self, text: str) -> float:
        moment: float = maybe_make_aware(datetime.fromisoformat(text), self._app.timezone).timestamp()
        return moment


def _is_redelivered(history: Headers) -> bool:
    if h.GENERATION in history:
        return h.CRASHES in history or h.number(history, h.GENERATION) > h.number(history, h.PUT_OFF)
    return h.CRASHES in history


def _limit(attempt: Attempt, hard: float | None, soft: float | None) -> None:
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


def _reject(task: Task, request: dict[str, Any], rejection: exceptions.Reject) -> None:
    """Raises Retry if the rejection asks for a requeue and the task has ``acks_late``, as Celery requires. Otherwise
    it stores the failure and raises TaskFailed, where Celery would lose the task."""
    if rejection.requeue and task.acks_late:
        raise Retry("the task has rejected its message", after=0)
    interrupted.fail(task, request, rejection)
    raise TaskFailed(f"the task has rejected its message: {rejection.reason}") from rejection
