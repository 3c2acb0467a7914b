"""Tries one stored call as a worker would, up to the point where the job's function is called."""

from collections.abc import Callable, Container
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from msgspec import structs

from postroom.base import exception_text
from postroom.base.masking import job_secrets
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message
from postroom.core.executor.decoding import check_cost, decode
from postroom.core.executor.failure import Uncosted, Undecodable
from postroom.core.queues.assign import MissingFunction
from postroom.core.queues.former_names import find_successor
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.extensions import entered
from postroom.core.runtime.found_jobs import DJANGO_PREFIXES
from postroom.core.runtime.runtime import current

from .report import Fault, Obstacle


class CallTrial:
    """Tries calls with the declarations of this process. ``served_queues`` are those that the project's workers have
    served. Any other that is declared without a handler is for another program, as is that of a stub."""

    def __init__(self, served_queues: Container[str]) -> None:
        self._served_queues = served_queues
        extensions = current().extensions
        self._context_loaders = extensions.select(Extension.load_context)
        self._around_context = [each.around_context for each in extensions.select(Extension.around_context)]
        self._context = copy_context()
        self._context.run(job_secrets.expect_jobs)

    def is_for_another_program(self, queue: str) -> bool:
        registry = current().registry
        if queue in registry.stubs:
            return True
        return queue in registry.queues and queue not in registry.assignments and queue not in self._served_queues

    def find_obstacle(
        self, queue: str, event: Message, then: Callable[[Any], Obstacle | None] | None = None
    ) -> Obstacle | None:
        """Returns why a worker could not begin this event, or None. ``then`` gets the payload in the event's own
        context, and may find a further obstacle."""
        return self._context.copy().run(self._find_obstacle, queue, event, then)

    def _find_obstacle(
        self, queue: str, event: Message, then: Callable[[Any], Obstacle | None] | None
    ) -> Obstacle | None:
        name = h.name_of(event.headers)
        assignment = find_successor(queue, event.headers) or current().registry.assignments.get(queue)
        if assignment is None and name and h.CALL not in event.headers and queue.startswith(DJANGO_PREFIXES):
            return Obstacle(queue, name, Fault.JOB_GONE, is_function=True)
        if assignment is None:
            is_job_of_shared_queue = bool(name) and h.CALL in event.headers
            return Obstacle(queue, name if is_job_of_shared_queue else queue, Fault.JOB_GONE)
        if assignment.jobs and name and assignment.job_named(name) is None:
            return Obstacle(queue, name, Fault.JOB_GONE)
        job = assignment.for_event(event.headers).route.label
        try:
            for extension in self._context_loaders:
                extension.load_context(queue, event)
            payload = decode(assignment, event, self._around_context)
        except Exception as error:  # noqa: BLE001 - the application's own types may raise anything
            return _wrong_arguments(queue, job, error)
        try:
            with suppress(Uncosted):  # A worker adds the cost.
                check_cost(assignment, event.headers, payload)
        except Exception as error:  # noqa: BLE001 - a cost function may raise anything
            return structs.replace(_wrong_arguments(queue, job, error), fault=Fault.WRONG_COST)
        try:
            if assignment.preflight is not None:
                assignment.preflight(payload, event)
        except MissingFunction as error:
            return Obstacle(queue, str(error), Fault.JOB_GONE, is_function=True)
        except Exception as error:  # noqa: BLE001
            obstacle = _wrong_arguments(queue, name or job, error)
            return structs.replace(obstacle, is_function=assignment.role is not QueueRole.FLOW)
        if then is None:
            return None
        with entered(self._around_context):
            return then(payload)


def _wrong_arguments(queue: str, job: str, error: Exception) -> Obstacle:
    reason = str(error) if isinstance(error, Undecodable) else exception_text.sentence(error)
    return Obstacle.with_error(queue, job, Fault.WRONG_ARGUMENTS, reason)
