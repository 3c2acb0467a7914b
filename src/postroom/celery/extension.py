"""Attaches a Celery application to the consumer and its executors."""

from celery import Celery

from postroom.queues.assign import assign_queue
from postroom.runtime.extension import Extension
from postroom.runtime.runtime import current
from postroom.settings import CELERY_PREFIX

from .message import TaskMessage
from .queues import declared


class CeleryExtension(Extension):
    """Assigns the worker of ``app`` to Celery's queues."""

    def __init__(self, app: Celery) -> None:
        self.app = app

    def declare(self, queue: str) -> None:
        if not queue.startswith(CELERY_PREFIX) or queue in current().registry.assignments:
            return
        from .worker import TaskRunner

        runner = TaskRunner(self.app)

        def run_task(message: TaskMessage) -> None:
            runner.run(message)

        assign_queue(declared(queue), timeout=None)(run_task)
