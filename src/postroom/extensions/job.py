"""The decorator ``@job``, which declares a queue for the arguments of a function, and the function as its worker."""

import inspect
from collections.abc import Callable, Coroutine, Mapping
from datetime import datetime, timedelta
from functools import partial
from importlib import import_module
from typing import (
    Any,
    Generic,
    NotRequired,
    ParamSpec,
    Protocol,
    TypedDict,
    TypeVar,
    Unpack,
    get_args,
    get_type_hints,
    overload,
)

from postroom.errors import DeclarationError, PostroomError, WrongPayload, did_you_mean
from postroom.publish.at_call import coroutine_function, in_callers_transaction
from postroom.publish.publish import aqueue_json_publish, queue_json_publish, refuse_async
from postroom.queues.assign import assign_queue
from postroom.queues.declaring import here, name_after, refuse
from postroom.queues.queue import Queue, QueueOptions
from postroom.queues.retry_rule import RetryRule
from postroom.queues.schedule_times import Missed, Schedule
from postroom.wire.decodable import trouble
from postroom.wire.message import Header

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)


class JobOptions(QueueOptions[dict[str, Any]], total=False):
    """The options of ``Queue``, and those of ``assign_queue`` that apply to a function."""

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


class PublishOptions(TypedDict, total=False):
    """The options of ``queue_json_publish``."""

    delay: float | timedelta
    at: datetime | None
    expires: float | timedelta | None
    urgent: bool
    timeout: float | timedelta | None
    hard_timeout: float | timedelta | None
    event_id: str | None
    name: str | None
    headers: Mapping[str, Header] | None
    outbox: bool
    using: str | None
    connection: Any


class Enqueuer(Generic[P]):
    """Publishes calls of a job, with certain options of ``queue_json_publish``."""

    def __init__(self, queue: Queue[Any], signature: inspect.Signature, options: Mapping[str, Any]) -> None:
        self._queue = queue
        self._signature = signature
        self._options = options

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Publishes a call of the job, and returns the event's id. Raises the errors of ``queue_json_publish``."""
        if self._options.get("connection") is None:
            refuse_async(f"{self._queue.name}.enqueue", "aenqueue", None)
        return queue_json_publish(self._queue, self._payload(args, kwargs), **self._options)

    @coroutine_function
    def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, str]:
        """Publishes like ``enqueue``, from async code."""
        name = f"{self._queue.name}.aenqueue"
        return in_callers_transaction(partial(self._aenqueue, args, kwargs), self._options, name)

    async def _aenqueue(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> str:
        options = dict(self._options)
        if options.pop("using", None) is not None:
            raise PostroomError(
                f"job {self._queue.name!r}: aenqueue cannot join a transaction of Django, so it takes no using=; "
                "leave that out, or call enqueue through sync_to_async"
            )
        return await aqueue_json_publish(self._queue, self._payload(args, kwargs), **options)

    def with_options(self, **options: Unpack[PublishOptions]) -> "Enqueuer[P]":
        """Returns an object whose ``enqueue`` and ``aenqueue`` pass these options to the publish."""
        _check_names(f"job {self._queue.name!r}: with_options", options, PublishOptions, PostroomError)
        return Enqueuer(self._queue, self._signature, {**self._options, **options})

    def _payload(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        try:
            call = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            names = ", ".join(self._signature.parameters)
            hint = "; give options of the publish to with_options" if _are_options(kwargs, self._signature) else ""
            raise WrongPayload(f"job {self._queue.name!r} takes ({names}): {error}{hint}") from None
        if self._queue.has_keys:  # the key may be an argument that has a default
            call.apply_defaults()
        return dict(call.arguments)


class Job(Protocol[P, R_co]):
    """A function that is decorated with ``@job``. Calling it runs it at once, in this process."""

    queue: Queue[dict[str, Any]]
    __name__: str

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    def with_options(self, **options: Unpack[PublishOptions]) -> Enqueuer[P]: ...


class _Decorator(Protocol):
    def __call__(self, function: Callable[P, R], /) -> Job[P, R]: ...


@overload
def job(function: Callable[P, R], /) -> Job[P, R]: ...
@overload
def job(name: str | None = None, **options: Unpack[JobOptions]) -> _Decorator: ...
def job(name: Any = None, **options: Any) -> Any:
    """Makes the decorated function a job: ``send_invite.enqueue(user_id=7)`` publishes its arguments, and a worker
    process calls it with them. The function may be async.

    This declares a ``Queue`` whose payload is a JSON object of the arguments, validated against their annotations,
    and assigns the function to it. ``name`` is the queue's name, by default that of the function. The options are
    those of ``Queue`` and ``assign_queue``. Raises DeclarationError.
    """
    if callable(name):
        return _declare(None, options, name)
    return partial(_declare, name, options)


def _declare(name: str | None, options: dict[str, Any], function: Any) -> Any:
    try:
        signature = _signature(name, options, function)
        payload = Any if options.get("every") is not None else _payload_type(function, signature)
    except DeclarationError as error:
        refuse(error, here())
        return function
    of_queue = {option: value for option, value in options.items() if option in QueueOptions.__annotations__}
    of_worker = {option: value for option, value in options.items() if option not in of_queue}
    queue: Queue[Any] = Queue(function.__name__ if name is None else name, payload, **of_queue)
    assign_queue(queue, **of_worker)(_worker(function, signature))
    enqueuer: Enqueuer[...] = Enqueuer(queue, signature, {})
    # The job remains a function, so that it can be inspected, patched and used as the step of a flow like any other.
    function.queue, function.with_options = queue, enqueuer.with_options
    function.enqueue, function.aenqueue = enqueuer.enqueue, enqueuer.aenqueue
    return function


def _signature(name: object, options: Mapping[str, Any], function: Any) -> inspect.Signature:
    """Returns the function's signature. Raises DeclarationError if it cannot be a job with these options."""
    if not inspect.isfunction(function):
        raise DeclarationError(f"{function!r} cannot be a job: write @job above a function")
    what = f"job {function.__qualname__}"
    if not isinstance(name, str | None):
        raise DeclarationError(f"{what} declares its own queue: give @job a name, or use @assign_queue({name!r})")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise DeclarationError(f"{what} is a generator, so calling it would run nothing: remove its yield")
    _check_names(what, options, JobOptions, DeclarationError)
    signature = inspect.signature(function)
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
        hints = get_type_hints(function, include_extras=True)
    except NameError as error:
        raise DeclarationError(
            f"the annotations of job {function.__qualname__} cannot be read: {error}; they are read when the job is "
            "declared, so import what they name outside `if TYPE_CHECKING`"
        ) from error
    annotations = {name: hints.get(name, Any) for name in signature.parameters}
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
        raise DeclarationError(f"the arguments of job {function.__qualname__} must be JSON, such as ids: {problem}")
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
    def call(payload: Any) -> Any:
        return function(**payload) if signature.parameters else function()  # the payload of a schedule is a Tick

    async def call_async(payload: Any) -> Any:
        return await call(payload)

    worker = call_async if inspect.iscoroutinefunction(function) else call
    name_after(worker, function)
    return worker


def _check_names(what: str, options: Mapping[str, Any], known: type, error: type[PostroomError]) -> None:
    for name in options.keys() - known.__annotations__.keys():
        raise error(f"{what} has no option {name!r}{did_you_mean(name, list(known.__annotations__))}")


def _are_options(kwargs: Mapping[str, Any], signature: inspect.Signature) -> bool:
    return any(name in PublishOptions.__annotations__ and name not in signature.parameters for name in kwargs)
