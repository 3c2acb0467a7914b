"""Lets several jobs share one queue, and with it its rate, its limit and its concurrency.

The queue has one ``Assignment``, whose handler calls the job that the event's name selects. Each job has an
assignment of its own inside that, from which the executor takes the type of the arguments and the rules for retries.

An event's id ends in its job's name, so two jobs may use the same ``job_id``. A job's ``status``, ``result`` and
``cancel`` take either form, and calls that name only the queue need the whole id. The event of a job that a consumer
does not know waits for newer code, and uses none of the queue's ``rate``.
"""

from collections.abc import Callable
from typing import Any

from msgspec import structs

from postroom.base.system.annotations import name_after
from postroom.base.text.advice import DeclaredBy, OptionPlace
from postroom.base.wire import headers as h
from postroom.errors import DeclarationError
from postroom.extend import (
    USE_A_GROUP,
    Assignment,
    DeclaredPayload,
    Queue,
    Route,
    Specification,
    current,
    current_attempt,
    inherit_options,
    make_assignment,
    merge_jobs,
)


def assignment_on_shared(
    shared: object, name: str, payload: DeclaredPayload, handler: Any, specification: Specification
) -> Assignment:
    """Returns the assignment of a job on a shared queue, without registering it. Raises DeclarationError."""
    route = route_on_shared(shared, name, payload, specification)
    return make_assignment(route, handler, route.specification, DeclaredBy.JOB)


def route_on_shared(shared: object, name: str, payload: DeclaredPayload, specification: Specification) -> Route[Any]:
    """Returns the route of a job or a stub on a shared queue. Raises DeclarationError."""
    queue = _queue(shared, name)
    specification = inherit_options(queue, name, specification)
    _check_can_share(queue, name, specification)
    return Route.of_job(queue, name, payload, specification)


def add_job(job: Assignment) -> None:
    """Adds a job to the handler of its queue. Raises DeclarationError."""
    queue = job.queue
    assignments = current().registry.assignments
    others = _other_jobs(assignments.get(queue.name), job)
    assignments[queue.name] = _combine_jobs(queue, {**others, job.route.job: job})
    queue.is_shared = True


def _queue(shared: object, job: str) -> Queue[Any]:
    """Returns the shared queue, and declares it if only a new name is given. Raises DeclarationError."""
    if isinstance(shared, Queue):
        return shared
    if not isinstance(shared, str):
        raise DeclarationError(f"job {job!r}: queue is {shared!r:.80}; give a Queue, or the name of one")
    registry = current().registry
    queue: Queue[Any] | None = registry.queues.get(shared)
    if queue is None:
        queue = Queue(shared)
        queue.is_implied = True
    has_own_handler = shared in registry.assignments and not queue.is_shared  # which ``_other_jobs`` refuses
    if not has_own_handler:
        queue.check_named_by_job()
    return queue


def _check_can_share(queue: Queue[Any], job: str, specification: Specification) -> None:
    preamble = f"job {job!r} shares the queue {queue.name!r}"
    if specification["every"] is not None:
        raise DeclarationError(
            f"{preamble}, and a schedule needs a queue of its own. {USE_A_GROUP}. Otherwise "
            "schedule another job that "
            "enqueues this one"
        )
    if queue.unique:
        raise DeclarationError(
            f"{preamble}, whose unique_by would let one job replace another: give unique_by to the job instead"
        )
    if queue.name not in current().registry.assignments and queue.payload is not Any:
        raise DeclarationError(f"{preamble}, but each job has arguments of its own: declare the queue without a type")


def _other_jobs(existing: Assignment | None, job: Assignment) -> dict[str, Assignment]:
    """Returns the jobs that the queue has already. Raises DeclarationError if the new one cannot be among them."""
    if existing is None:
        return {}
    queue = job.queue.name
    name = job.route.job
    if not existing.jobs:
        raise DeclarationError(
            f"queue {queue!r} has a handler already, {existing.where} at {existing.place}, so job "
            f"{name!r} cannot share "
            f"it: declare a Queue, and give it as queue= to each job. {USE_A_GROUP}"
        )
    namesake = existing.jobs.get(name)
    if namesake is not None and namesake.place.conflicts_with(job.place):
        raise DeclarationError(
            f"queue {queue!r} has two jobs named {name!r}, at {namesake.place} and at {job.place}: give one another "
            f'name, as in @job("other_{name}", queue=…)'
        )
    others = {other_name: other_job for other_name, other_job in existing.jobs.items() if other_name != name}
    for other_name, other_job in others.items():
        if other_job.kind.is_async != job.kind.is_async:
            raise DeclarationError(
                f"the jobs {other_name!r} and {name!r} share the queue {queue!r}, so both must be async, or neither. "
                f"{USE_A_GROUP}"
            )
    return others


def _combine_jobs(queue: Queue[Any], jobs: dict[str, Assignment]) -> Assignment:
    first = next(iter(jobs.values()))
    specification, options = merge_jobs(queue, first.kind, {name: job.specification for name, job in jobs.items()})
    extensions = tuple(dict.fromkeys(name for job in jobs.values() for name in job.extensions))
    handler = _dispatcher(lambda: _select(shared), first)
    shared = structs.replace(
        first,
        route=queue,
        target=handler,
        specification=specification,
        options=options,
        retry_rules={},
        extensions=extensions,
        jobs=jobs,
        calls=None,
        declared_by=DeclaredBy.SHARED_QUEUE,
        option_place=OptionPlace.SHARED_QUEUE,
    )
    return shared


def _dispatcher(select: Callable[[], Callable[[Any], Any]], first: Assignment) -> Callable[[Any], Any]:
    def call(payload: Any) -> Any:
        return select()(payload)

    async def call_async(payload: Any) -> Any:
        return await select()(payload)

    handler = call_async if first.kind.is_async else call
    name_after(handler, first.target)
    return handler


def _select(shared: Assignment) -> Any:
    """Returns the handler of the running event's job. Starts that job's time limit if it differs from that of the
    shared queue, and the event has none of its own."""
    attempt = current_attempt()
    headers = attempt.messages[0].headers
    job = shared.for_event(headers)
    longest = shared.options.timeout
    if job.options.timeout != longest and h.TIMEOUT not in headers and h.HARD_TIMEOUT not in headers:
        attempt.restart_time_limit(job.options.timeout)
    return job.target
