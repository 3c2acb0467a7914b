"""A declaration of each kind that is planned differently."""

from ast import literal_eval

from postroom.base.policy.startup import PoolFlags
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.base.text.advice import DeclaredBy
from postroom.core.consumer.planning.planner import plan_queues
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import HandlerKind
from postroom.core.runtime.extension import PoolRequest, QueuePolicy


def celery(**size):
    policy = QueuePolicy(requested_pool=PoolRequest(**size), ticks_may_overlap=True)
    return {"declared_by": DeclaredBy.CELERY, "timeout": None, "policy": policy}


EVERY_MINUTE = ScheduleTimes(seconds=60)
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
    "Celery": celery(),
    "Celery beat": {**celery(), "schedule": EVERY_MINUTE},
    "Celery with 5 processes": celery(processes=5),
    "Celery with 5 threads": celery(processes=5, threads=5),
}


def declare(description):
    """Returns the queue for a description such as "async job, concurrency=5", which is also its name."""
    handler, *assignments = description.split(", ")
    options = {"kind": HandlerKind.FUNCTION, "declared_by": DeclaredBy.JOB, **HANDLERS[handler]}
    for assignment in assignments:
        option, value = assignment.split("=")
        options[option] = literal_eval(value)
    return QueueDeclaration(name=description, max_attempts=1, backoff=1, max_crashes=1, max_bytes=100, **options)


def plan(command, descriptions):
    """Returns the pools that a command such as "worker --threads 3" has for these queues, on four cores."""
    _worker, *words = command.split()
    flags = {flag[2:].replace("-", "_"): int(value) for flag, value in zip(words[::2], words[1::2], strict=True)}
    queues = [declare(description) for description in descriptions]
    return plan_queues(queues, PoolFlags(cores=4, **flags))
