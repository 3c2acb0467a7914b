"""A declaration of each kind that is planned differently."""

from ast import literal_eval

from postroom.base.schedules.schedule_times import Schedule
from postroom.base.text.advice import DeclaredBy
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import HandlerKind
from postroom.core.runtime.extension import QueuePolicy

CELERY = {"declared_by": DeclaredBy.CELERY, "timeout": None}
EVERY_MINUTE = Schedule(seconds=60)
HANDLERS = {
    "job": {},
    "async job": {"kind": HandlerKind.ASYNC},
    "scheduled job": {"schedule": EVERY_MINUTE},
    "scheduled flow": {"schedule": EVERY_MINUTE, "companions": ("flow.steps",)},
    "shared queue": {"declared_by": DeclaredBy.SHARED_QUEUE},
    "Django task": {"declared_by": DeclaredBy.DJANGO_TASKS},
    "function": {"declared_by": DeclaredBy.ASSIGN_QUEUE},
    "async function": {"declared_by": DeclaredBy.ASSIGN_QUEUE, "kind": HandlerKind.ASYNC},
    "class": {"declared_by": DeclaredBy.ASSIGN_QUEUE, "kind": HandlerKind.CLASS},
    "batch": {"declared_by": DeclaredBy.BATCH_WORKER, "kind": HandlerKind.BATCH},
    "async batch": {"declared_by": DeclaredBy.BATCH_WORKER, "kind": HandlerKind.ASYNC_BATCH},
    "bundled app": {"declared_by": DeclaredBy.POSTROOM},
    "Celery": {**CELERY, "policy": QueuePolicy(process_pool=True)},
    "Celery beat": {**CELERY, "policy": QueuePolicy(process_pool=True), "schedule": EVERY_MINUTE},
    "Celery with 5 processes": {**CELERY, "policy": QueuePolicy(process_pool=True, pool_size=5)},
    "Celery with 5 threads": {**CELERY, "policy": QueuePolicy(process_pool=True, pool_size=5, pool_threads=5)},
}


def declare(description):
    """Returns the queue for a description such as "async job, concurrency=5", which is also its name."""
    handler, *assignments = description.split(", ")
    options = {"kind": HandlerKind.FUNCTION, "declared_by": DeclaredBy.JOB, **HANDLERS[handler]}
    for assignment in assignments:
        option, value = assignment.split("=")
        options[option] = literal_eval(value)
    options["is_job"] = options["declared_by"] in (DeclaredBy.JOB, DeclaredBy.SHARED_QUEUE, DeclaredBy.DJANGO_TASKS)
    return QueueDeclaration(name=description, max_attempts=1, backoff=1, max_crashes=1, max_bytes=100, **options)
