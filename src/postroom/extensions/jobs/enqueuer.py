"""The methods with which a job or a flow is started."""

from collections.abc import Collection, Coroutine, Iterable, Mapping
from datetime import datetime
from inspect import markcoroutinefunction
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypedDict, Unpack

from msgspec import structs

from postroom.base.system.durations import Duration
from postroom.base.text.guesses import option_hint
from postroom.base.wire.message import Header, Message
from postroom.errors import PostroomError, WrongPayload
from postroom.extend import (
    PublishOptions,
    Route,
    acancel_replaced,
    asend,
    cancel_replaced,
    in_callers_transaction,
    messages_of,
    refuse_async,
    send,
)
from postroom.extensions.calls.definition import JobDefinition

from .observer import Observer

_ENQUEUER_METHODS: Final = ("enqueue", "aenqueue", "enqueue_many", "aenqueue_many", "with_options")
_OBSERVER_METHODS: Final = ("status", "astatus", "cancel", "acancel", "output", "result", "aresult")


class EnqueueOptions(TypedDict, total=False):
    """The fields of ``PublishOptions``, with ``job_id`` for its ``event_id``, for type checkers."""

    delay: Duration
    at: datetime | None
    expires: Duration | None
    urgent: bool
    priority: int | None
    timeout: Duration | None
    hard_timeout: Duration | None
    job_id: str | None
    replace: bool
    name: str | None
    headers: Mapping[str, Header] | None
    outbox: bool
    using: str | None
    connection: Any


class Enqueuer[**P]:
    """Enqueues calls of a job or a flow, with certain options of ``queue_json_publish``."""

    def __init__(self, definition: JobDefinition, options: PublishOptions) -> None:
        self._definition = definition
        self._route = definition.route
        self._name = definition.route.label
        self._options = options

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Stores the call for a worker, and returns the job's id. Inside a transaction, the job runs only if you
        commit.

        Args:
            *args: The function's positional arguments.
            **kwargs: Its keyword arguments.

        Raises:
            WrongPayload: The arguments do not fit the function or are too large. Or you have left out an argument
                whose default is a marker, such as FastAPI's ``Depends(…)``.
            NotPublished: The job was not stored.
            PublishUnknown: The job may have been stored.
            OutboxError: The database has no outbox, or refuses to store the job.
            PostroomError: An option is invalid, or the call would block a running event loop: use ``aenqueue`` there.
        """
        refuse_async(f"{self._name}.enqueue", "aenqueue", self._options.connection)
        message = self._message(args, kwargs)
        send(self._route, [message], self._options)
        if self._options.replace:
            cancel_replaced(self._route, message.id, self._options.connection)
        return message.id

    @markcoroutinefunction
    def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, str]:
        """Works like ``enqueue``, from async code.

        The option ``connection`` may also be SQLAlchemy's AsyncSession, async_scoped_session or AsyncConnection, or a
        connection of asyncpg or of async psycopg. In Django it joins the transaction that the ORM's ``acreate`` would
        join, such as that of a caller of ``async_to_sync``.
        """

        async def publish() -> str:
            self._refuse_using()
            message = self._message(args, kwargs)
            await asend(self._route, [message], self._options)
            if self._options.replace:
                await acancel_replaced(self._route, message.id, self._options.connection)
            return message.id

        return in_callers_transaction(publish, structs.asdict(self._options), f"{self._name}.aenqueue")

    def enqueue_many(self, calls: Iterable[Any], /) -> list[str]:
        """Enqueues many calls in order, and returns their ids. It checks all of them first, and then stores 1,000 at
        a time.

        Args:
            calls: A dict or a tuple of arguments for each call. If a flow has only one parameter, an item may also
                be the argument itself. An item that could mean either is refused.

        Raises:
            PublishError: Some jobs were not stored, or may not have been. The error's ``unpublished`` has their ids.
        """
        refuse_async(f"{self._name}.enqueue_many", "aenqueue_many", self._options.connection)
        messages = self._messages(calls)
        send(self._route, messages, self._options)
        return [message.id for message in messages]

    @markcoroutinefunction
    def aenqueue_many(self, calls: Iterable[Any], /) -> Coroutine[Any, Any, list[str]]:
        """Works like ``enqueue_many``, from async code."""

        async def publish() -> list[str]:
            self._refuse_using()
            messages = self._messages(calls)
            await asend(self._route, messages, self._options)
            return [message.id for message in messages]

        return in_callers_transaction(publish, structs.asdict(self._options), f"{self._name}.aenqueue_many")

    def with_options(self, **options: Unpack[EnqueueOptions]) -> Enqueuer[P]:
        """Returns an object whose ``enqueue``, ``enqueue_many`` and their async forms use these options, as
        in ``send_invite.with_options(delay=60).enqueue(7)``.

        ``enqueue_many`` refuses ``job_id``, and a job on a shared queue refuses another ``name`` than its own.

        Other Parameters:
            delay: The time until the job is due, up to a year. Not with ``order_by``.
            at: The time at which the job is due, with a time zone, instead of a delay.
            expires: The time after which the job is discarded instead of started or retried. A flow
                that has begun does not expire.
            urgent: The job overtakes the queue's waiting jobs that are not urgent. Not with ``order_by``.
            priority: From -2 to 2. Higher priorities start first, but every fifth start goes to a lower one. The
                default is 0, and ``urgent`` is 1. For other values, the job needs a key, a limit or
                ``priorities=True``.
            timeout: Replaces the job's time limit.
            hard_timeout: The run time after which the job's process is killed. That happens within a second, unless
                Celery's tasks run there too. If you give no ``timeout``, this is also the job's timeout.
            job_id: 1 to 128 printable characters, by default a new ULID. Pass your own to enqueue the same job again
                after ``PublishUnknown``. The tenant is appended, and on a shared queue ``@`` and the job's name. Both
                count towards the length. The id is an idempotency key for flows and with ``once=True``;
                other jobs run duplicates too.
            replace: Reschedules the job with this ``job_id``: the new job takes its place unless it has started, and
                runs even if that id has succeeded with ``once=True``. Not for a flow.
            name: The kind of job, which logs, commands, the dashboard and metrics show. Use a few fixed names of up
                to 200 characters, without ids or personal data.
            headers: Metadata that travels with the job.
            outbox: False enqueues at once, even in a transaction.
            using: In Django, the only database whose transaction to join. By default, it joins all that are open.
            connection: Outside Django, the DB-API connection, or SQLAlchemy's Connection or Session, whose
                transaction to join. After ``postroom.sqlalchemy.bind``, the default is the session that is open here.
        """
        check_names(f"job {self._name!r}: with_options", options, EnqueueOptions.__annotations__, PostroomError)
        changes: dict[str, Any] = dict(options)
        if "job_id" in changes:
            changes["event_id"] = changes.pop("job_id")
        return Enqueuer(self._definition, structs.replace(self._options, **changes))

    if not TYPE_CHECKING:  # a type checker would accept every name

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"the result of with_options has no attribute {name!r}: it has enqueue, aenqueue, enqueue_many and "
                "aenqueue_many, and the job itself has result, status and cancel"
            )

    def _message(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Message:
        return self._definition.message(self._definition.content(args, kwargs), self._options)

    def _messages(self, calls: Iterable[Any]) -> list[Message]:
        if not isinstance(calls, Iterable) or isinstance(calls, str | Mapping):
            raise WrongPayload(f"{self._name}.enqueue_many takes a list of calls, not {calls!r:.80}")
        if self._options.event_id is not None or self._options.replace:
            raise PostroomError(f"{self._name}.enqueue_many gives each job an id of its own: leave out job_id=")
        return messages_of(self._route, map(self._definition.content_of_item, calls), self._options)

    def _refuse_using(self) -> None:
        if self._options.using is not None:
            raise PostroomError(
                f"job {self._name!r}: aenqueue joins the transaction that is open, and takes no using=; to choose "
                "among several, call enqueue through sync_to_async"
            )


def add_methods(definition: JobDefinition) -> None:
    """Gives the function of a job or a flow its methods. It remains a function, so that it can be inspected,
    patched and used as a step."""
    definition.attach()
    enqueuer: Enqueuer[...] = Enqueuer(definition, PublishOptions())
    observer = Observer(definition.route, definition.function)
    _copy_methods(definition.function, enqueuer, observer, definition.route)


def document_methods(protocol: type) -> None:
    """Replaces the stubs of a protocol by the real methods, so that ``help()`` shows their documentation."""
    _copy_methods(protocol, Enqueuer, Observer, Route)


def _copy_methods(target: object, enqueuer: object, observer: object, route: object) -> None:
    owners = ((enqueuer, _ENQUEUER_METHODS), (observer, _OBSERVER_METHODS), (route, ("set_limits", "aset_limits")))
    for owner, methods in owners:
        for method in methods:
            setattr(target, method, getattr(owner, method))


def check_names(what: str, options: Mapping[str, Any], names: Collection[str], error: type[PostroomError]) -> None:
    """Raises ``error`` for an option that is not among ``names``, and suggests one that is."""
    mistakes = [f"no option {name!r}{option_hint(name, names)}" for name in options if name not in names]
    if mistakes:
        sentences = [mistake if mistake.endswith("?") else f"{mistake}." for mistake in mistakes[:-1]]
        raise error(f"{what} has {' It has '.join([*sentences, mistakes[-1]])}")
