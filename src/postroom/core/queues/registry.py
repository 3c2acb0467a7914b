"""Looks up the declared queues and their handlers."""

from collections.abc import Mapping
from typing import Any, Final

from postroom.base.policy.retry_rule import deciding_error
from postroom.base.wire.message import Headers
from postroom.core.runtime.attempt import running
from postroom.core.runtime.runtime import current
from postroom.errors import UnknownQueue, did_you_mean, job_is_on

from .assign import Assignment, CallDefinition
from .former_names import find_successor
from .queue import Queue, QueueLike, Route
from .stubs import is_remote

DEFINITION: Final = "_postroom_definition"
"""The attribute under which the function of a job or a flow has its definition."""


def find_queue(name: QueueLike) -> Queue[Any]:
    """Returns the queue of ``find_route``, which other jobs may share."""
    return find_route(name).queue


def find_route(name: QueueLike) -> Route[Any]:
    """Returns the route of a job or a flow, of a queue, or of either by its name. If the name is unknown, the
    application's handlers are imported first, because they may declare it. Raises UnknownQueue, which names the
    closest match."""
    if isinstance(name, Route):
        return name
    if not isinstance(name, str):
        route = getattr(getattr(name, DEFINITION, None), "route", None)
        if isinstance(route, Route):
            return route
        raise UnknownQueue(f"{name!r} is not a queue: give a job, a Queue, or the name of one")
    registry = current().registry
    if name not in registry.queues:
        registry.import_handlers()
    queue: Route[Any] | None = registry.queues.get(name)
    return queue or _find_route_of_shared_job(name)


def find_route_of_event(queue: str, headers: Headers) -> Route[Any]:
    """Returns the route by which an event with these headers has come into the queue. Raises UnknownQueue."""
    assignment = find_assignment(queue)
    return find_route(queue) if assignment is None else assignment.for_event(headers).route


def deciding_error_of_attempt(error: BaseException) -> BaseException:
    """Returns the ``deciding_error`` under the retry rules of the running attempt, for middleware."""
    attempt = running.get()
    assignment = None if attempt is None else current().registry.assignments.get(attempt.queue)
    if attempt is None or assignment is None:
        return deciding_error(error, {})
    return deciding_error(error, assignment.for_event(attempt.messages[0].headers).retry_rules)


def _find_route_of_shared_job(name: str) -> Route[Any]:
    routes = [route for route in _routes_of_shared_jobs() if route.job == name]
    if len(routes) == 1:
        return routes[0]
    if (successor := find_successor(name, {})) is not None:
        return successor.route
    hint = job_is_on(name, [route.name for route in routes])
    if not hint:
        remedy = (
            "if another service runs it, declare a stub with @job(remote=True) or @flow(remote=True), or else "
            f'Queue("{name}")'
        )
        hint = f"{did_you_mean(name, list(current().registry.queues))} ({remedy})"
    raise UnknownQueue(f"no queue {name!r} is declared{hint}")


def _routes_of_shared_jobs() -> list[Route[Any]]:
    jobs = [job for assignment in assignments().values() for job in assignment.jobs.values()]
    stubs = [stub for of_queue in current().registry.stubs.values() for stub in of_queue.values()]
    return [job.route for job in (*jobs, *stubs) if job.route.job]


def find_calls(route: Route[Any]) -> CallDefinition | None:
    """Returns the definition of the job or the flow that has this route, or None for another handler's queue."""
    assignment = current().registry.assignments.get(route.name)
    return None if assignment is None else assignment.jobs.get(route.job, assignment).calls


def find_assignment(queue: str) -> Assignment | None:
    """Returns the assignment of this queue's handler, or None. If none is known, the application's handlers are
    imported first."""
    registry = current().registry
    if queue not in registry.assignments:
        registry.import_handlers()
    return registry.assignments.get(queue)


def queues() -> list[Queue[Any]]:
    """Returns all declared queues, sorted by name."""
    return [queue for _, queue in sorted(current().registry.queues.items())]


def own_queues() -> list[Queue[Any]]:
    """Returns the ``queues``, without those that stubs have declared."""
    return [queue for queue in queues() if not is_remote(queue.name)]


def routes() -> list[Route[Any]]:
    """Returns all declared queues, and the routes of the jobs that share one."""
    return [*queues(), *_routes_of_shared_jobs()]


def former_names() -> Mapping[str, str]:
    """Returns the present name of each job or flow that is imported already, by each entry of its ``formerly``. An
    entry is a name, or ``queue/name``. ``find_successor`` says what becomes of a stored event."""
    successors = list(current().registry.successors.values())
    return {name: each.route.label for each in successors for name in each.specification["formerly"]}


def read_annotations() -> None:
    """Reads the annotations that could not be read at their declarations. Call it once the application is imported.
    Raises DeclarationError."""
    for route in routes():
        route.declared_payload.codec()


def assignments() -> dict[str, Assignment]:
    """Returns the assignments of the handlers that are imported already, keyed and sorted by their queue's name."""
    return dict(sorted(current().registry.assignments.items()))
