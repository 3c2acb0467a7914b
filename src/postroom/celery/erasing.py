"""The part of Celery's tasks in ``postroom erase``. Postroom's own result backend is erased with the table
``results``."""

from collections.abc import Callable
from typing import Any

from celery import Celery, states
from celery.backends.base import DisabledBackend

from postroom.base.wire.reserved_names import CELERY_PREFIX, CELERY_RESULTS
from postroom.errors import PostroomError
from postroom.extend import Erasure, Extension, Stage


class ErasedTasks(Extension):
    """Names the positional arguments of the application's tasks, and erases their results from another backend."""

    def __init__(self, app: Celery, *, has_own_backend: bool) -> None:
        self._app = app
        self._has_own_backend = has_own_backend

    def task_function(self, queue: str, task: str) -> Callable[..., Any] | None:
        if not queue.startswith(CELERY_PREFIX) or task not in self._app.tasks:
            return None
        function: Callable[..., Any] = self._app.tasks[task].run
        return function

    def erase(self, erasure: Erasure) -> None:
        ids = [task_id for queue, task_id in erasure.jobs.all_keys() if queue == CELERY_RESULTS]
        if not ids or erasure.stage is Stage.FIND or self._has_own_backend:
            return
        with erasure.place("Celery's result backend"):
            try:
                self._forget(erasure, ids)
            except Exception as error:  # Each backend has its own exceptions.
                raise PostroomError(repr(error)) from error

    def _forget(self, erasure: Erasure, ids: list[str]) -> None:
        backend = self._app.backend
        if isinstance(backend, DisabledBackend):
            return
        for task_id in ids:
            state = backend.get_state(task_id)
            if state in (states.PENDING, states.REVOKED):  # There is no result, and somebody may wait for this state.
                continue
            erasure.counts["results of Celery's tasks"] += 1
            if erasure.delete:
                backend.forget(task_id)
