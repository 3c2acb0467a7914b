"""What a worker does for the result backend."""

from collections.abc import Iterator
from typing import Any

from celery import Celery

from postroom.base.finding import Finding
from postroom.base.signals import Drop
from postroom.base.wire.reserved_names import CELERY_PREFIX, CELERY_RESULTS
from postroom.errors import HOW_TO_GIVE
from postroom.extend import Attempt, Broker, Extension, Handler, current
from postroom.extensions.results.results import find_results, results

from .chords import is_duplicate
from .erasing import ErasedTasks


def install(app: Celery) -> None:
    """Installs ``ErasedTasks``, and ``BackendExtension`` if the application's result backend is Postroom's."""
    has_own_backend = "postroom" in str(app.backend_cls or app.conf.result_backend).partition("://")[0]
    current().extensions.install(ErasedTasks(app, has_own_backend=has_own_backend))
    if has_own_backend:
        current().extensions.install(BackendExtension(), outermost=True)


class BackendExtension(Extension):
    """Refuses to run tasks whose results have no table, and drops the second copy of a chord's body."""

    def wrap(self, queue: str, handler: Handler) -> Handler:
        if not queue.startswith(CELERY_PREFIX):
            return handler
        results(CELERY_RESULTS)

        def drop_duplicate(attempt: Attempt) -> Any:
            if is_duplicate(attempt.payload):
                raise Drop("this body of a chord was published twice, and the other copy has run")
            return handler(attempt)

        return drop_duplicate

    def diagnose(self, broker: Broker | None) -> Iterator[Finding]:
        if broker is not None and find_results(broker, CELERY_RESULTS) is None:
            yield Finding.problem("result_backend", "RabbitMQ cannot keep the results of tasks", HOW_TO_GIVE)
