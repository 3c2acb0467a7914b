"""An adapter for each API. The shop has the same functions in all of them, and the tests give a function's name."""

from datetime import UTC, datetime, timedelta
from types import ModuleType

from django.tasks.exceptions import TaskResultDoesNotExist
from shop import celery_tasks, flows, jobs
from shop.tasks import own_queues, shared_queue


class Jobs:
    """Calls jobs or flows, which have the same methods."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module

    def queue(self, name: str) -> str:
        return getattr(self._module, name).queue.name

    def form_url(self, name: str) -> str:
        return f"/queues/enqueue/{self.queue(name)}/"

    def enqueue(self, name: str, *args: object, **kwargs: object) -> str:
        return getattr(self._module, name).enqueue(*args, **kwargs)

    def enqueue_after(self, delay: timedelta, name: str, *args: object) -> None:
        getattr(self._module, name).with_options(delay=delay).enqueue(*args)

    def enqueue_at(self, moment: datetime, name: str, *args: object) -> None:
        getattr(self._module, name).with_options(at=moment).enqueue(*args)

    def stored_result(self, name: str, job_id: str) -> object:
        """Returns what the application can read of a finished call's result, or None."""
        function = getattr(self._module, name)
        if function.status(job_id).state == "unknown":
            return None
        return function.result(job_id, timeout=0)


class DjangoTasks:
    def __init__(self, module: ModuleType) -> None:
        self._module = module

    def queue(self, name: str) -> str:
        if self._module is shared_queue:
            return "tasks.default"
        return f"task.{self._module.__name__}.{name}"

    def form_url(self, name: str) -> str:
        return f"/queues/enqueue/{self.queue(name)}/?name={self._module.__name__}.{name}"

    def enqueue(self, name: str, *args: object, **kwargs: object) -> str:
        return getattr(self._module, name).enqueue(*args, **kwargs).id

    def enqueue_after(self, delay: timedelta, name: str, *args: object) -> None:
        self.enqueue_at(datetime.now(UTC) + delay, name, *args)  # Django takes only a time.

    def enqueue_at(self, moment: datetime, name: str, *args: object) -> None:
        getattr(self._module, name).using(run_after=moment).enqueue(*args)

    def stored_result(self, name: str, job_id: str) -> object:
        try:
            return getattr(self._module, name).get_result(job_id).return_value
        except TaskResultDoesNotExist:
            return None


class CeleryTasks:
    def queue(self, name: str) -> str:
        return "celery.celery"

    def form_url(self, name: str) -> str:
        return f"/queues/enqueue/{self.queue(name)}/?name={celery_tasks.__name__}.{name}"

    def enqueue(self, name: str, *args: object, **kwargs: object) -> str:
        return getattr(celery_tasks, name).delay(*args, **kwargs).id

    def enqueue_after(self, delay: timedelta, name: str, *args: object) -> None:
        getattr(celery_tasks, name).apply_async(args, countdown=delay.total_seconds())

    def enqueue_at(self, moment: datetime, name: str, *args: object) -> None:
        getattr(celery_tasks, name).apply_async(args, eta=moment)

    def stored_result(self, name: str, job_id: str) -> object:
        return celery_tasks.app.AsyncResult(job_id).result


Api = Jobs | DjangoTasks | CeleryTasks

APIS: dict[str, Api] = {
    "job": Jobs(jobs),
    "flow": Jobs(flows),
    "django": DjangoTasks(shared_queue),
    "django_own_queue": DjangoTasks(own_queues),
    "celery": CeleryTasks(),
}
