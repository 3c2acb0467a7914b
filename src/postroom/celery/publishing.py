"""Publishes a task's message as an event, and decides whether it is part of the open transaction."""

import inspect
import sys
import time
import traceback
from collections.abc import Mapping
from types import FrameType
from typing import Any, Final

from celery import Celery, _state
from celery.utils.time import maybe_iso8601, maybe_make_aware

from postroom.base.system import time_of_day
from postroom.base.system.annotations import signature
from postroom.base.system.application_log import record_being_logged
from postroom.base.wire.headers import MAX_NAME_LENGTH
from postroom.base.wire.hidden_arguments import REPRESENTATIONS
from postroom.base.wire.plain_secrets import refuse_secrets, secret_parameters
from postroom.base.wire.reserved_names import celery_queue
from postroom.extend import current, delay_in_seconds, new_message

from . import transactions
from .message import TaskMessage, body_of, pack
from .queues import declared, is_urgent

LOCKING_BASES: Final = frozenset({"celery_once.tasks", "celery_singleton.singleton"})
"""The modules of the task classes that take a lock in ``apply_async``, and release it when the task has run."""


def publish_task(app: Celery, queue: str, message: Mapping[str, Any], outbox: bool = True) -> None:
    """Publishes a message of kombu's to the Celery queue ``queue``. Raises as ``queue_json_publish``, but like
    Celery it blocks a running event loop instead of refusing it."""
    hiding_options = _inherited_representations(message["headers"]["id"])
    headers = message["headers"] | hiding_options
    properties = message["properties"] | hiding_options
    route = declared(celery_queue(queue))
    payload = pack(message["body"], message["content-type"], message["content-encoding"], headers, properties)
    task = app.tasks.get(headers["task"])
    if task is not None and secret_parameters(task.run) and not _is_follow_up(headers):
        _refuse_secrets(task, payload, message["content-type"])
    urgent = is_urgent(app, properties.get("priority"))
    event = new_message(
        route, payload, str(headers["id"]), priority=int(urgent), name=headers["task"][:MAX_NAME_LENGTH]
    )
    eta = headers.get("eta")
    delay = max(0.0, maybe_make_aware(maybe_iso8601(eta)).timestamp() - time.time()) if eta else 0.0
    if eta and time_of_day.is_advanced() and not _has_countdown():
        time_of_day.warn_if_advanced(route.name, "eta=")
    joins = outbox and current().database is not None and _joins(task, headers, properties)
    # With ``outbox=True``, a task shares the fate of its transaction even if it reports a failure.
    reported = sys.exception() if _outbox_option(task, properties) is None else None
    transactions.send_task(route.name, event, delay_in_seconds(route, delay), joins=joins, reported=reported)


def _inherited_representations(task_id: str) -> dict[str, str]:
    """Returns the ``argsrepr`` and ``kwargsrepr`` that the running task was called with, if this is its retry.
    Celery leaves them out."""
    running = _state.get_current_worker_task()
    if running is None or running.request.id != task_id:
        return {}
    properties = running.request.properties or {}
    return {option: properties[option] for option in REPRESENTATIONS.values() if properties.get(option) is not None}


def _refuse_secrets(task: Any, payload: TaskMessage, content_type: str) -> None:
    args, kwargs, _ = body_of(payload, {content_type})
    try:
        call = signature(task.run).bind_partial(*args, **kwargs)
    except TypeError:  # The call may be meant for newer code.
        return
    refuse_secrets(task.name, task.run, call.arguments)


def _has_countdown() -> bool:
    """Returns whether the caller of ``send_task`` has given a ``countdown``. The message has only the ``eta``."""
    frames = (frame for frame, _ in traceback.walk_stack(None))
    return any(frame.f_code is Celery.send_task.__code__ and frame.f_locals["countdown"] for frame in frames)


def _joins(task: object, headers: Mapping[str, Any], properties: Mapping[str, Any]) -> bool:
    """Returns whether a publish joins the open transaction. It does unless the call or the task opts out, it is a
    follow-up, or it comes from a logging handler."""
    if _is_follow_up(headers):
        return False
    if (outbox_option := _outbox_option(task, properties)) is not None:
        return bool(outbox_option)
    return joins_by_default(task) and record_being_logged() is None


def _outbox_option(task: object, properties: Mapping[str, Any]) -> object:
    """Returns the option ``outbox`` of the call, or else of the task, or None."""
    option = properties.get("outbox")
    return getattr(task, "outbox", None) if option is None else option


def _is_follow_up(headers: Mapping[str, Any]) -> bool:
    """Returns whether Celery itself publishes for the running task, as for a retry or the rest of a chain."""
    running = _state.get_current_worker_task()
    return running is not None and (_continues(running.request, headers) or _tracer_publishes(running))


def joins_by_default(task: object) -> bool:
    """Returns the task's option ``outbox``. It is true by default, except for a task that takes a lock when it is
    published. That lock is outside the transaction: it would outlast a rollback or a crash, and it makes other
    callers skip their own call, so the task must run whatever becomes of the transaction."""
    if hasattr(task, "outbox"):
        return bool(task.outbox)
    return LOCKING_BASES.isdisjoint(base.__module__ for base in task.__class__.__mro__)


def _continues(request: Any, headers: Mapping[str, Any]) -> bool:
    """Returns whether these headers come from ``retry()`` or ``replace()`` of the running ``request``. Both raise
    after they publish, which rolls a transaction back."""
    nesting = headers.get("replaced_task_nesting") or 0
    return bool(headers["id"] == request.id or nesting > (getattr(request, "replaced_task_nesting", 0) or 0))


def _tracer_publishes(task: Any) -> bool:
    """Returns whether the caller is Celery's tracer outside the task's own code, as for the rest of a chain and for
    errbacks. Such publishes must not be lost with a session that the task has left open."""
    task_code = {getattr(function, "__code__", None) for function in (task.run, inspect.unwrap(task.run))}
    traced = False
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        if code in task_code or code.co_flags & inspect.CO_COROUTINE:
            return False
        traced = traced or code.co_name == "trace_task"
        frame = frame.f_back
    return traced
