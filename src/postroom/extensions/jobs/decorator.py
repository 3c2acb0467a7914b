"""The decorator ``@job``, which declares a queue for the arguments of a function, and the function as its worker."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from functools import partial
from typing import Any, ParamSpec, Protocol, TypeVar, Unpack, overload

from msgspec import structs

from postroom.base.policy.retry_rule import RetryRule
from postroom.base.schedules.schedule_times import Missed, Schedule
from postroom.base.system.annotations import name_after
from postroom.base.system.annotations import signature as signature_of
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.errors import DeclarationError
from postroom.extend import Assignment, AssignQueue, Queue, QueueOptions, refuse_declaration, register, running
from postroom.extensions.calls.arguments import Arguments, payload_type
from postroom.extensions.calls.definition import JobDefinition
from postroom.extensions.calls.function import DeclaredFunction

from .enqueuer import EnqueueOptions, Enqueuer, add_methods, check_names
from .observer import Observed
from .shared_queue import add_job, assignment_on_shared

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)


class JobOptions(QueueOptions[dict[str, Any]], total=False):
    """The options of ``Queue``, and those of ``assign_queue`` that apply to a function."""

    queue: Queue[Any] | str | None
    timeout: float | timedelta | None
    concurrency: int | None
    processes: int | None
    dedicated: bool
    thread_safe: bool
    prefetch: int | None
    recycle_events: int | None
    recycle_memory: int | None
    once: bool
    using: str | None
    keep_results: float | timedelta | None
    burst: tuple[float | timedelta, float | timedelta]
    steady: tuple[float | timedelta, float | timedelta]
    every: str | float | timedelta | Schedule | None
    missed: Missed
    retry_rules: Mapping[type[Exception], RetryRule] | None


class Job(Observed[R_co], Protocol[P, R_co]):
    """A function that is decorated with ``@job``. Calling it runs it at once, in this process.

    Functions such as ``event_status`` take a job in place of its queue.

    Attributes:
        queue: The job's queue.
    """

    queue: Queue[dict[str, Any]]
    __name__: str

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    def enqueue_many(self, calls: Iterable[Mapping[str, Any] | tuple[Any, ...]], /) -> list[str]: ...
    async def aenqueue_many(self, calls: Iterable[Mapping[str, Any] | tuple[Any, ...]], /) -> list[str]: ...
    def with_options(self, **options: Unpack[EnqueueOptions]) -> Enqueuer[P]: ...


class _Decorator(Protocol):
    def __call__(self, function: Callable[P, R], /) -> Job[P, R]: ...


@overload
def job(function: Callable[P, R], /) -> Job[P, R]: ...
@overload
def job(name: str | None = None, **options: Unpack[JobOptions]) -> _Decorator: ...
def job(name: Any = None, **options: Any) -> Any:
    """Makes the decorated function a job: ``send_invite.enqueue(user_id=7)`` stores its arguments, and a worker
    process calls it with them. The function may be async, and gets the methods of ``Job``.

    Write ``@job``, or ``@job(…)`` with options. This declares a queue whose payload is a JSON object of the
    arguments, validated against their annotations, and assigns the function to it. A key such as
    ``order_by="user_id"`` names a parameter, and each parameter of a job with a schedule needs a default.

    A consumer runs the decorators above and below ``@job``. If all of them stand below it and accept keywords,
    they get the arguments by their names.

    Args:
        name: The name of the job and of its own queue, by default that of the function.

    Other Parameters:
        queue: A ``Queue`` or a name. The job shares that queue with others, and has none of its own. The jobs share
            the queue's limits, which you give to the ``Queue``, and their ``concurrency``. Each keeps its own time
            limit, retries, version, ``unique_by``, ``once`` and ``keep_results``. They cannot have ``every``.
        **options: ``Queue`` describes ``max_attempts``, ``backoff``, ``max_crashes``, ``max_bytes``, ``version``,
            ``upgrade``, ``order_by``, ``limit``, ``rate``, ``limit_by``, ``fair_by``, ``unique_by``, ``keep``,
            ``debounce``, ``debounce_max``, ``priorities``, ``search_by`` and
            ``keep_details``. ``assign_queue`` describes ``timeout``, ``concurrency``, ``processes``, ``dedicated``,
            ``thread_safe``, ``prefetch``, ``recycle_events``, ``recycle_memory``, ``once``, ``using``,
            ``keep_results``, ``burst``, ``steady``, ``every``, ``missed`` and ``retry_rules``.

    Raises:
        DeclarationError: The function cannot be a job, or an option is invalid.
    """
    if callable(name):
        return _declare(None, options, name)
    return partial(_declare, name, options)


def _declare(name: str | None, options: dict[str, Any], function: Any) -> Any:
    try:
        add_methods(_define(name, options, function))
    except DeclarationError as error:
        refuse_declaration(error)
    return function


def _define(name: str | None, options: dict[str, Any], function: Any) -> JobDefinition:
    """Registers a job, and returns its definition. Raises DeclarationError."""
    signature = _signature(name, options, function)
    name = function.__name__ if name is None else name
    is_periodic = options.get("every") is not None
    takes_ticks = is_periodic and not signature.parameters
    payload = Any if takes_ticks else payload_type(f"job {function.__qualname__}", function, signature)
    declared = DeclaredFunction(function)
    arguments = Arguments(name, signature)
    worker = _worker(declared, arguments, is_once=bool(options.get("once")))
    shared = options.get("queue")
    own_options = {option: value for option, value in options.items() if option != "queue"}
    if shared is None:
        assignment = _assignment_on_own_queue(name, payload, worker, own_options)
    else:
        assignment = assignment_on_shared(shared, name, payload, worker, own_options)
    definition = JobDefinition(declared, arguments, assignment.route, bool(options), is_periodic)
    assignment = structs.replace(assignment, calls=definition)
    if shared is None:
        register(assignment)
    else:
        add_job(assignment)
    return definition


def _assignment_on_own_queue(name: str, payload: Any, worker: Any, options: dict[str, Any]) -> Assignment:
    of_queue = {option: value for option, value in options.items() if option in QueueOptions.__optional_keys__}
    of_worker = {option: value for option, value in options.items() if option not in of_queue}
    return AssignQueue(Queue(name, payload, **of_queue), **of_worker).assignment_for(worker)


def _signature(name: object, options: Mapping[str, Any], function: Any) -> inspect.Signature:
    """Returns the function's signature. Raises DeclarationError if it cannot be a job with these options."""
    if not inspect.isfunction(function):
        raise DeclarationError(f"{function!r} cannot be a job: write @job above a function")
    what = f"job {function.__qualname__}"
    if not isinstance(name, str | None):
        raise DeclarationError(
            f"{what} takes a name first, and was given {name!r}: to share a queue, write @job(queue=…)"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise DeclarationError(f"{what} is a generator, so calling it would run nothing: remove its yield")
    check_names(what, options, JobOptions, DeclarationError)
    signature = signature_of(function)
    required = [name for name, parameter in signature.parameters.items() if parameter.default is parameter.empty]
    if options.get("every") is not None and required:
        raise DeclarationError(
            f"{what} has a schedule, which passes no arguments: give {', '.join(required)} a default, or set a "
            "schedule with arguments through Schedules"
        )
    return signature


def _worker(declared: DeclaredFunction, arguments: Arguments, is_once: bool) -> Callable[[Any], Any]:
    """Returns the worker of a job's queue. Flows are imported only when one calls the job."""
    # A coroutine would run outside the transaction of ``once``, so the executor has to refuse it.
    call = declared.call_directly if is_once else declared.call

    def consume(payload: Any) -> Any:
        headers = _headers()
        if h.STEP_OPTIONS in headers:
            from postroom.extensions.flows.step_handler import run_job

            return run_job(declared.function, call, arguments, payload)
        args, keywords = arguments.as_called(payload, headers)
        return call(args, keywords)

    async def consume_async(payload: Any) -> Any:
        headers = _headers()
        if h.STEP_OPTIONS in headers:
            from postroom.extensions.flows.step_handler import run_job_async

            return await run_job_async(declared.function, declared.call_async, arguments, payload)
        args, keywords = arguments.as_called(payload, headers)
        return await declared.call_async(args, keywords)

    worker = consume_async if inspect.iscoroutinefunction(declared.function) else consume
    name_after(worker, declared.function)
    vars(worker).update(is_job=True, function=declared.function)
    return worker


def _headers() -> Headers:
    attempt = running.get()
    return {} if attempt is None else attempt.messages[0].headers
