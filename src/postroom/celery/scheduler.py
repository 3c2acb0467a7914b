"""Adapts Celery's ``Scheduler``, which builds the entries and publishes their tasks. The consumers keep the time."""

from typing import Any

from celery import Celery
from celery.app import backends
from celery.backends.base import Backend
from celery.beat import ScheduleEntry, Scheduler
from celery.exceptions import ImproperlyConfigured


def publish(app: Celery, entry: ScheduleEntry) -> None:
    """Publishes the entry's task with ``Scheduler.apply_entry``, which monitoring libraries patch. Raises the error
    of a failed publish, which that method would only log."""
    scheduler = _ErrorKeepingScheduler(app, lazy=True)
    scheduler.apply_entry(entry)
    if scheduler.error is not None:
        raise scheduler.error


def default_entries(app: Celery) -> dict[str, dict[str, Any]]:
    """Returns the entries that ``celery beat`` adds to ``beat_schedule``, in the form of that setting. The cleanup
    of results is left out if it would do nothing, as without a result backend."""
    try:
        backend, _ = backends.by_url(app.backend_cls or app.conf.result_backend, app.loader)
    except ImportError, ImproperlyConfigured:  # Celery raises this again when a task needs the backend
        return {}
    if not isinstance(backend, type):  # a factory
        backend = type(app.backend)
    scheduler = Scheduler(_WithBackendClass(app, backend), lazy=True)
    scheduler.install_default_entries(app.conf.beat_schedule)
    if backend.cleanup is Backend.cleanup:
        scheduler.schedule.pop("celery.backend_cleanup", None)
    return {name: dict(entry) for name, entry in scheduler.schedule.items()}


class _ErrorKeepingScheduler(Scheduler):  # type: ignore[misc]
    error: Exception | None = None

    def apply_async(self, *args: Any, **options: Any) -> Any:
        try:
            return super().apply_async(*args, **options)
        except Exception as error:
            self.error = error
            raise


class _WithBackendClass:
    """A proxy of an application whose ``backend`` is only the class. Creating the backend may connect to its database
    and create tables, which a command that merely lists schedules must not do."""

    def __init__(self, app: Celery, backend: type) -> None:
        self._app = app
        self.backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._app, name)
