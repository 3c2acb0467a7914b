"""The methods with which a job or a flow is started."""

from collections.abc import Collection, Coroutine, Iterable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, Protocol, TypedDict, Unpack

from postroom.base.system.annotations import coroutine_function
from postroom.base.text.guesses import METHODS, argument_hint, no_method, option_hint
from postroom.base.wire.message import Header
from postroom.errors import PostroomError, WrongPayload
from postroom.extend import (
    Queue,
    aqueue_json_publish,
    aqueue_json_publish_many,
    in_callers_transaction,
    queue_json_publish,
    queue_json_publish_many,
    refuse_async,
)

P = ParamSpec("P")


class PublishOptions(TypedDict, total=False):
    """The options of ``queue_json_publish``."""

    delay: float | timedelta
    at: datetime | None
    expires: float | timedelta | None
    urgent: bool
    priority: int | None
    timeout: float | timedelta | None
    hard_timeout: float | timedelta | None
    event_id: str | None
    name: str | None
    headers: Mapping[str, Header] | None
    outbox: bool
    using: str | None
    connection: Any


class Payloads(Protocol):
    """Turns calls into payloads. Both methods raise WrongPayload."""

    by_name: bool
    """Whether a payload is a JSON object that has arguments by their names."""

    def of_call(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Returns the payload for the arguments of ``enqueue``."""

    def of_item(self, item: Any) -> Any:
        """Returns the payload for one item of ``enqueue_many``."""


class Enqueuer(Generic[P]):
    """Publishes calls of a job or a flow, with certain options of ``queue_json_publish``."""

    def __init__(self, queue: Queue[Any], payloads: Payloads, options: Mapping[str, Any]) -> None:
        self._queue = queue
        self._name = queue.job or queue.name
        self._target = queue.for_calls() if payloads.by_name else queue
        self._payloads = payloads
        self._options = options

    def attach(self, function: Any) -> None:
        """Sets the enqueuing methods, ``queue`` and ``own_queue`` as attributes of a function, and stubs that refuse
        the names in ``METHODS``. It remains a function, so that it can be inspected, patched and used as a step."""
        function.queue, function.own_queue = self._queue.shared or self._queue, self._queue
        for method in ("enqueue", "aenqueue", "enqueue_many", "aenqueue_many", "with_options"):
            setattr(function, method, getattr(self, method))
        for method in METHODS:
            vars(function).setdefault(method, partial(_refuse_method, function.__name__, method))

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Enqueues a call, and returns the job's id. Raises the errors of ``queue_json_publish``.

        Args:
            *args: The function's positional arguments.
            **kwargs: Its keyword arguments.

        Raises:
            WrongPayload: The arguments do not fit the function, or one would be a marker such as ``Depends(…)``.
        """
        refuse_async(f"{self._name}.enqueue", "aenqueue", self._options.get("connection"))
        return queue_json_publish(self._target, self._payloads.of_call(args, kwargs), **self._options)

    @coroutine_function
    def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, str]:
        """Works like ``enqueue``, from async code."""

        async def publish() -> str:
            payload = self._payloads.of_call(args, kwargs)
            return await aqueue_json_publish(self._target, payload, **self._without_using(self._options))

        return in_callers_transaction(publish, self._options, f"{self._name}.aenqueue")

    def enqueue_many(self, calls: Iterable[Any], /) -> list[str]:
        """Enqueues many calls in order, and returns their ids. Raises the errors of ``queue_json_publish_many``.

        Args:
            calls: For a job, a dict or a tuple of arguments for each call. For a flow, the payloads.
        """
        refuse_async(f"{self._name}.enqueue_many", "aenqueue_many", self._options.get("connection"))
        return queue_json_publish_many(self._target, self._payloads_of(calls), **self._options_for_many())

    @coroutine_function
    def aenqueue_many(self, calls: Iterable[Any], /) -> Coroutine[Any, Any, list[str]]:
        """Works like ``enqueue_many``, from async code."""

        async def publish() -> list[str]:
            options = self._without_using(self._options_for_many())
            return await aqueue_json_publish_many(self._target, self._payloads_of(calls), **options)

        return in_callers_transaction(publish, self._options, f"{self._name}.aenqueue_many")

    def with_options(self, **options: Unpack[PublishOptions]) -> "Enqueuer[P]":
        """Returns an object whose ``enqueue``, ``enqueue_many`` and their async forms publish with these options, as
        in ``send_invite.with_options(delay=60).enqueue(7)``.

        ``enqueue_many`` refuses ``event_id``, and a job on a shared queue refuses another ``name`` than its own.

        Other Parameters:
            **options: ``queue_json_publish`` describes ``delay``, ``at``, ``expires``, ``urgent``, ``priority``,
                ``timeout``, ``hard_timeout``, ``event_id``, ``name``, ``headers``, ``outbox``, ``using`` and
                ``connection``.
        """
        check_names(f"job {self._name!r}: with_options", options, PublishOptions, PostroomError)
        return Enqueuer(self._queue, self._payloads, {**self._options, **options})

    if not TYPE_CHECKING:  # a type checker would accept every name

        def __getattr__(self, name: str) -> NoReturn:
            if name in METHODS:
                _refuse_method(self._name, name)
            raise AttributeError(
                f"the result of with_options has no attribute {name!r}: it has enqueue, aenqueue, enqueue_many and "
                "aenqueue_many, and the job itself has result, status and cancel"
            )

    def _payloads_of(self, calls: Iterable[Any]) -> Iterable[Any]:
        if not isinstance(calls, Iterable) or isinstance(calls, str | Mapping):
            raise WrongPayload(f"{self._name}.enqueue_many takes a list of calls, not {calls!r:.80}")
        return map(self._payloads.of_item, calls)

    def _options_for_many(self) -> dict[str, Any]:
        options = dict(self._options)
        if options.pop("event_id", None) is not None:
            raise PostroomError(f"{self._name}.enqueue_many gives each job an id of its own: leave out event_id=")
        return options

    def _without_using(self, options: Mapping[str, Any]) -> dict[str, Any]:
        others = dict(options)
        if others.pop("using", None) is not None:
            raise PostroomError(
                f"job {self._name!r}: aenqueue joins the transaction that is open, and takes no using=; to choose "
                "among several, call enqueue through sync_to_async"
            )
        return others


def check_names(what: str, options: Mapping[str, Any], known: type, error: type[PostroomError]) -> None:
    """Raises ``error`` for an option that the TypedDict ``known`` does not have, and suggests one that it has."""
    names = [*known.__required_keys__, *sorted(known.__optional_keys__)]  # type: ignore[attr-defined]
    mistakes = [f"no option {name!r}{option_hint(name, names)}" for name in options if name not in names]
    if mistakes:
        sentences = [each if each.endswith("?") else f"{each}." for each in mistakes[:-1]]
        raise error(f"{what} has {' It has '.join([*sentences, mistakes[-1]])}")


def hint_for_call(unknown: Collection[str]) -> str:
    """Returns advice to append to the error for a call of ``enqueue`` with the ``unknown`` keywords, such as to pass
    them to ``with_options``. It may be empty."""
    are_options = not PublishOptions.__optional_keys__.isdisjoint(unknown)
    return ("; give options for enqueueing to with_options" if are_options else "") + argument_hint(unknown)


def _refuse_method(name: str, method: str, /, *args: Any, **kwargs: Any) -> NoReturn:
    raise AttributeError(no_method(name, method))
