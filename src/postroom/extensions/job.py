"""The decorator ``@job``, which declares a queue for the arguments of a function, and the function as its worker."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from functools import partial
from importlib import import_module
from typing import Any, NotRequired, ParamSpec, Protocol, TypeVar, Unpack, get_args, overload

from postroom.base.policy.retry_rule import RetryRule
from postroom.base.schedules.schedule_times import Missed, Schedule
from postroom.base.signals import Bury
from postroom.base.system.annotations import name_after, type_hint
from postroom.base.system.annotations import signature as signature_of
from postroom.base.wire.decodable import trouble
from postroom.errors import DeclarationError
from postroom.extend import Queue, QueueOptions, assign_queue, refuse_declaration

from .enqueuer import Enqueuer, PublishOptions, check_names
from .job_arguments import OPEN_IT_YOURSELF, Arguments, is_marker
from .observer import Observed, Observer
from .shared_queue import add_job

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)


class JobOptions(QueueOptions[dict[str, Any]], total=False):
    """The options of ``Queue``, and those of ``assign_queue`` that apply to a function."""

    queue: Queue[Any] | str | None
    timeout: float | None
    concurrency: int | None
    processes: int | None
    dedicated: bool
    prefetch: int | None
    recycle_events: int | None
    recycle_memory: int | None
    once: bool
    using: str | None
    keep_results: float | None
    burst: tuple[float, float]
    steady: tuple[float, float]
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
    def with_options(self, **options: Unpack[PublishOptions]) -> Enqueuer[P]: ...


class _Decorator(Protocol):
    def __call__(self, function: Callable[P, R], /) -> Job[P, R]: ...


@overload
def job(function: Callable[P, R], /) -> Job[P, R]: ...
@overload
def job(name: str | None = None, **options: Unpack[JobOptions]) -> _Decorator: ...
def job(name: Any = None, **options: Any) -> Any:
    """Makes the decorated function a job: ``send_invite.enqueue(user_id=7)`` publishes its arguments, and a worker
    process calls it with them. The function may be async, and gets the methods of ``Job``.

    Write ``@job``, or ``@job(…)`` with options. This declares a queue whose payload is a JSON object of the
    arguments, validated against their annotations, and assigns the function to it. A key such as
    ``order_by="user_id"`` names a parameter, and a job with a schedule has no parameters.

    Args:
        name: The name of the job and of its own queue, by default that of the function.

    Other Parameters:
        queue: A ``Queue`` or a name. The job shares that queue with others, and has none of its own. The jobs share
            the queue's limits, which you give to the ``Queue``, and their ``concurrency``. Each keeps its own time
            limit, retries, version, ``once`` and ``keep_results``. They cannot have ``every`` or ``unique_by``.
        **options: ``Queue`` describes ``max_attempts``, ``backoff``, ``max_crashes``, ``max_bytes``, ``version``,
            ``upgrade``, ``order_by``, ``limit``, ``rate``, ``limit_by``, ``unique_by``, ``search_by`` and
            ``keep_details``. ``assign_queue`` describes ``timeout``, ``concurrency``, ``processes``, ``dedicated``,
            ``prefetch``, ``recycle_events``, ``recycle_memory``, ``once``, ``using``, ``keep_results``, ``burst``,
            ``steady``, ``every``, ``missed`` and ``retry_rules``.

    Raises:
        DeclarationError: The function cannot be a job, or an option is invalid.
    """
    if callable(name):
        return _declare(None, options, name)
    return partial(_declare, name, options)


def _declare(name: str | None, options: dict[str, Any], function: Any) -> Any:
    try:
        signature = _signature(name, options, function)
        name = function.__name__ if name is None else name
        payload = Any if options.get("every") is not None else _payload_type(function, signature)
        own, worker = (
            {option: value for option, value in options.items() if option != "queue"},
            _worker(function, signature),
        )
        if (shared := options.get("queue")) is None:
            queue = _own_queue(name, payload, worker, own)
        else:
            queue = add_job(shared, name, payload, worker, own)
    except DeclarationError as error:
        refuse_declaration(error)
        return function
    Enqueuer(queue, Arguments(name, signature, queue.has_keys), {}).attach(function)
    Observer(queue, function).attach()
    return function


def _own_queue(name: str, payload: Any, worker: Callable[[Any], Any], options: dict[str, Any]) -> Queue[Any]:
    of_queue = {option: value for option, value in options.items() if option in QueueOptions.__optional_keys__}
    queue: Queue[Any] = Queue(name, payload, **of_queue)
    assign_queue(queue, **{option: value for option, value in options.items() if option not in of_queue})(worker)
    return queue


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
    for parameter in signature.parameters.values():
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            raise DeclarationError(
                f"{what} has the {parameter.kind.description} parameter {parameter.name!r}, but the arguments of a "
                "job are stored by their names: use ordinary parameters, which may be lists and dicts"
            )
    if options.get("every") is not None and signature.parameters:
        raise DeclarationError(
            f"{what} has a schedule, which passes no arguments: remove its parameters, or schedule another job that "
            "enqueues this one"
        )
    return signature


def _payload_type(function: Any, signature: inspect.Signature) -> Any:
    """Returns a TypedDict of the function's parameters. Raises DeclarationError if one of them cannot be JSON."""
    try:
        annotations = {name: type_hint(function, name, include_extras=True) for name in signature.parameters}
    except NameError as error:
        raise DeclarationError(
            f"the annotations of job {function.__qualname__} cannot be read: {error}; they are read when the job is "
            "declared, so import what they name outside `if TYPE_CHECKING`"
        ) from error
    by_pydantic = any(map(_is_from_pydantic, annotations.values()))
    fields = {
        name: annotations[name] if parameter.default is parameter.empty else NotRequired[annotations[name]]
        for name, parameter in signature.parameters.items()
    }
    # Before Python 3.12, pydantic refuses the TypedDict of the standard library.
    payload = import_module("typing_extensions" if by_pydantic else "typing").TypedDict(function.__name__, fields)
    if by_pydantic:
        payload.__pydantic_config__ = {"val_json_bytes": "base64"}
        return payload
    try:
        problem = trouble(payload)
    except TypeError as error:
        problem = str(error)
    if problem:
        given = [
            part for name, its in signature.parameters.items() for part in (its.default, *get_args(annotations[name]))
        ]
        hint = f". {OPEN_IT_YOURSELF}" if any(map(is_marker, given)) else ""
        raise DeclarationError(
            f"the arguments of job {function.__qualname__} must be JSON, such as ids: {problem}{hint}"
        )
    return payload


def _is_from_pydantic(annotation: Any) -> bool:
    """Returns whether an annotation contains a model, a type or a constraint that only pydantic can validate."""
    return (
        hasattr(annotation, "__get_pydantic_core_schema__")
        or hasattr(annotation, "__pydantic_fields__")
        or type(annotation).__module__.startswith(("pydantic", "annotated_types"))
        or any(map(_is_from_pydantic, get_args(getattr(annotation, "__value__", annotation))))
        or hasattr(getattr(annotation, "__value__", None), "__pydantic_fields__")
    )


def _worker(function: Any, signature: inspect.Signature) -> Callable[[Any], Any]:
    markers = [name for name, its in signature.parameters.items() if is_marker(its.default)]

    def call(payload: Any) -> Any:
        for name in markers:  # release 0.3 or another program may have published the call
            if name not in payload:
                raise Bury(f"it lacks the argument {name!r}, whose default is a marker. {OPEN_IT_YOURSELF}")
        return function(**payload) if signature.parameters else function()  # the payload of a schedule is a Tick

    async def call_async(payload: Any) -> Any:
        return await call(payload)

    worker = call_async if inspect.iscoroutinefunction(function) else call
    name_after(worker, function)
    vars(worker)["is_job"] = True
    return worker
