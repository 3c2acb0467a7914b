"""Postroom runs your web application's slow work in the background."""

import sys
from importlib import import_module
from importlib.util import find_spec

from postroom.base.policy.retry_rule import RetryRule
from postroom.base.schedules.schedule_times import Tick, cron
from postroom.base.settings import DJANGO
from postroom.base.signals import Bury, Drop, NeedsNewerCode, Retry, ShuttingDown, TimeLimitReached
from postroom.base.signals import EventCancelled as JobCancelled
from postroom.base.system.import_hooks import after_import as _after_import
from postroom.base.version import VERSION as _VERSION
from postroom.base.wire.encryption import read_keys_from as _read_keys_from
from postroom.base.wire.event import Event, Progress
from postroom.base.wire.secret import Secret
from postroom.core.publish.cancel import acancel_event, cancel_event
from postroom.core.publish.limits import LimitPublisher as _LimitPublisher
from postroom.core.publish.publish import (
    aqueue_json_publish,
    aqueue_json_publish_many,
    queue_json_publish,
    queue_json_publish_many,
)
from postroom.core.publish.request import aqueue_json_request, queue_json_request
from postroom.core.queues.assign import assign_queue
from postroom.core.queues.discovery import load_configured
from postroom.core.queues.handler_classes import BatchWorker, Worker
from postroom.core.queues.queue import Queue
from postroom.core.queues.queue import Route as _Route
from postroom.core.runtime.attempt import current_event, current_events
from postroom.core.runtime.configuration import Configuration
from postroom.core.runtime.extensions import Builtin, Extensions
from postroom.core.runtime.registry import Registry
from postroom.core.runtime.runtime import Runtime, configure, current, start_runtime
from postroom.errors import DeclarationError, StepFailed
from postroom.extensions import CATALOG
from postroom.live.send import asend_event, send_event
lazy from postroom.core.queues.dead_letter import DeadLetter, on_buried
lazy from postroom.core.queues.lifespan import lifespan
lazy from postroom.core.queues.middleware import around_consume, around_publish
lazy from postroom.core.runtime.set_tenant import set_tenant
lazy from postroom.extensions.event_status import JobStatus, aevent_status, event_status
lazy from postroom.extensions.flow import flow
lazy from postroom.extensions.flows.run import AsyncRun, Run
lazy from postroom.extensions.flows.signals import anotify_flow, notify_flow
lazy from postroom.extensions.flows.step_context import idempotency_key
lazy from postroom.extensions.jobs.decorator import Job, job
lazy from postroom.extensions.jobs.running_job import RunningJob, current_job
lazy from postroom.extensions.output.writer import restart_output, write_output
lazy from postroom.extensions.output_reader import Chunk
lazy from postroom.extensions.schedules.schedules import ScheduleInfo, Schedules
lazy from postroom.operate.events.erase import Erased, aerase, erase
lazy from postroom.operate.events.find import FoundJob, FoundJobs, afind_jobs, find_jobs
lazy from postroom.operate.events.flows import Flow, list_flows, rewind_flow
lazy from postroom.operate.health.figures import QueueFigures, queue_figures

__all__ = [
    "AsyncRun",
    "BatchWorker",
    "Bury",
    "Chunk",
    "DeadLetter",
    "Drop",
    "Erased",
    "Event",
    "Flow",
    "FoundJob",
    "FoundJobs",
    "Job",
    "JobCancelled",
    "JobStatus",
    "NeedsNewerCode",
    "Progress",
    "Queue",
    "QueueFigures",
    "Retry",
    "RetryRule",
    "Run",
    "RunningJob",
    "ScheduleInfo",
    "Schedules",
    "Secret",
    "ShuttingDown",
    "StepFailed",
    "Tick",
    "TimeLimitReached",
    "Worker",
    "acancel_event",
    "aerase",
    "aevent_status",
    "afind_jobs",
    "anotify_flow",
    "aqueue_json_publish",
    "aqueue_json_publish_many",
    "aqueue_json_request",
    "around_consume",
    "around_publish",
    "asend_event",
    "assign_queue",
    "cancel_event",
    "configure",
    "cron",
    "current_event",
    "current_events",
    "current_job",
    "erase",
    "event_status",
    "find_jobs",
    "flow",
    "idempotency_key",
    "job",
    "lifespan",
    "list_flows",
    "notify_flow",
    "on_buried",
    "queue_figures",
    "queue_json_publish",
    "queue_json_publish_many",
    "queue_json_request",
    "restart_output",
    "rewind_flow",
    "send_event",
    "set_tenant",
    "write_output",
]

__version__: str = _VERSION

__path__.append(f"{__path__[0]}/legacy")


def _load_celery() -> None:
    """Imports the Celery application that the settings name, if they name one, and declares its queues."""
    name = current().configuration.celery()
    if name is None:
        return
    if find_spec("celery") is None:
        raise DeclarationError(
            f"the setting celery is {name!r}, but Celery is missing: pip install 'postroom[celery]'"
        )
    import_module("postroom.celery.application").load(name)


# The runtime is assembled here and nowhere else. It connects to nothing, and loads no extension, until it is used.
# The integrations are named here, because the packages ``core`` and ``extensions`` are below them.
_DJANGO = Builtin(
    "connections", "postroom.django.connections:FreshConnections", module="postroom.django.project", app=DJANGO
)
_APPS = Builtin("apps", "postroom.processors.erasing:AppTables", module="postroom.processors")
start_runtime(
    Runtime(Configuration(), Registry(load_configured), Extensions((*CATALOG, _DJANGO, _APPS), (), [_load_celery]))
)
_read_keys_from(lambda: current().configuration.encryption_keys())
_Route.limit_sender = _LimitPublisher()
_after_import("sentry_sdk", lambda sdk: import_module("postroom.extensions.sentry_filter").install(sdk))


def __getattr__(name: str) -> object:
    from postroom.base.text.missing_names import missing_name  # only for mistakes

    raise missing_name(__name__, name, sys._getframe().f_back)
