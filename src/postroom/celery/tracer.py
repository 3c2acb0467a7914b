"""Builds Celery's tracer so that it records at most one outcome for a run, and reveals how far it got."""

from collections.abc import Callable
from contextvars import ContextVar
from inspect import unwrap
from itertools import islice
from traceback import walk_tb
from typing import Any, Final

from celery import Celery, Task, states
from celery.app import trace
from kombu.exceptions import EncodeError
from msgspec import Struct

from postroom.base import exception_text
from postroom.base.system.contexts import uninherited

from .endings import ResultNotStored, send_failure


class TraceState(Struct):
    """``error`` is the first failure that the tracer has tried to record. ``outcome`` is what it has
    recorded, or the retry that the task has published."""

    error: BaseException | None = None
    outcome: trace.TraceInfo | None = None


progress: Final[ContextVar[TraceState | None]] = uninherited("postroom_celery_progress", default=None)


def build_tracer(app: Celery, task: Task, hostname: str) -> Any:
    """Returns the task's tracer, which updates the ``progress`` of the calling context."""
    # Sentry's integration replaces this function, so it is looked up now.
    return trace.build_tracer(task.name, task, app.loader, hostname, Info=_OneOutcome, app=app)


class _OneOutcome(trace.TraceInfo):  # type: ignore[misc]
    """Celery treats an exception of ``on_failure``, ``on_retry`` or the backend as a new failure of the task. That
    would call its errbacks twice, or in addition to its retry or its callbacks."""

    def handle_retry(self, task: Task, request: Any, **options: Any) -> Any:
        (progress.get() or TraceState()).outcome = self
        return super().handle_retry(task, request, **options)

    def handle_failure(self, task: Task, request: Any, **options: Any) -> Any:
        run = progress.get() or TraceState()
        error = self.retval
        if run.outcome is not None:
            return None
        # Older versions of Celery would fail the stored success. The tracer calls these handlers directly.
        called = [frame.f_code.co_name for frame, _ in islice(walk_tb(error.__traceback__), 1, 2)]
        if called in (["on_success"], ["after_return"]) and _was_raised_in(getattr(task, called[0]), error):
            run.outcome = trace.TraceInfo(states.SUCCESS)
            return None
        has_continued = (request.callbacks or request.chain) and _was_raised_in(task.backend.mark_as_done, error)
        if has_continued and not isinstance(error, EncodeError):
            raise ResultNotStored(exception_text.sentence(error)) from error
        if run.error is None:
            run.error = error
        try:
            info = super().handle_failure(task, request, **options)
        except BaseException as raised:
            is_stored = isinstance(raised, Exception) or _was_raised_in(task.on_failure, raised)
            if is_stored and not _was_raised_in(task.backend.mark_as_failure, raised):
                run.outcome = self
                send_failure(task, request, error)  # the tracer sends it only after ``on_failure`` has returned
            raise
        run.outcome = self
        return info


def _was_raised_in(method: Callable[..., object], error: BaseException) -> bool:
    """Returns whether the exception has passed through this method. It compares code objects, because a function
    of the application may have the same name."""
    code = getattr(unwrap(method), "__code__", None)
    return any(frame.f_code is code for frame, _ in walk_tb(error.__traceback__))
