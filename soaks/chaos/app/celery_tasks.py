"""The Celery application, which only a round with tasks imports."""

from typing import Any

import msgspec
from celery import Celery, Task
from celery.exceptions import SoftTimeLimitExceeded
from kombu.exceptions import OperationalError

from soaks.chaos.workloads import CELERY_PROCESSES, PlannedError

from .database import database
from .queues import PLAN, Job
from .workers import recording, work

app = Celery("chaos", broker="postroom://")
app.conf.update(
    worker_concurrency=CELERY_PROCESSES,
    worker_max_tasks_per_child=PLAN.tasks[0].recycle_events,
    postroom_search_by=["kwargs.order"] if PLAN.tasks[0].search_by else [],
    postroom_keep_details=PLAN.tasks[0].keep_details,
)


def run(task: Task, **fields: Any) -> None:
    """Records its own run. Middleware would also see the delivery that only stores the failure of a lost task."""
    with recording(task.request.id, task.request.retries + 1):
        work(Job(**fields))


for workload in PLAN.tasks:
    app.task(
        name=workload.queue,
        queue=workload.queue.removeprefix("celery."),
        bind=True,
        acks_late=workload.acks_late,
        reject_on_worker_lost=workload.reject_on_worker_lost,
        rate_limit=workload.rate_limit,
        autoretry_for=(PlannedError, SoftTimeLimitExceeded, database.Error),
        max_retries=workload.max_attempts - 1,
        default_retry_delay=0.3,
    )(run)

if PLAN.beat:

    @app.task(name="beat", queue="early")
    def beat() -> None:
        """Only takes its turn in the pool."""

    app.conf.beat_schedule = {"beat": {"task": "beat", "schedule": PLAN.beat}}


def call(queue: str, job: Job, options: dict[str, Any]) -> None:
    """Calls the queue's task. It takes the options of ``queue_json_publish``, and raises its errors."""
    try:
        app.tasks[queue].apply_async(
            kwargs=msgspec.to_builtins(job),
            task_id=options["event_id"],
            countdown=options["delay"],
            priority=int(options["urgent"]),
            soft_time_limit=options.get("timeout"),
            time_limit=options.get("hard_timeout"),
        )
    except OperationalError as error:
        raise error.__cause__ or error from None
