"""``@assign_queue``, which assigns a handler to a queue."""

import inspect
from collections.abc import Callable, Mapping
from functools import cache, partial, wraps
from typing import Any, ClassVar, Protocol, TypeVar, cast, get_args, get_origin

from msgspec import UNSET, Struct, UnsetType, structs

from postroom.base.policy.key_rules import KeyRules
from postroom.base.policy.retry_rule import RetryRule
from postroom.base.schedules.schedule_times import Missed, ScheduleTimes, Tick, parse_schedule
from postroom.base.system.annotations import (
    UNREADABLE,
    signature,
    type_hint,
    unreadable_annotations,
    without_metadata,
)
from postroom.base.system.durations import Duration
from postroom.base.text.advice import RELEVANT_OPTIONS, DeclaredBy, OptionPlace, QueueTraits
from postroom.base.wire import headers as h
from postroom.base.wire.codec import Codec, name_of
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Content, Headers, Message
from postroom.base.wire.pydantic_types import mentions_pydantic
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError

from . import class_attributes
from .declared_payload import DeclaredPayload
from .declaring import SourceLine, declares, here, refuse_declaration
from .handler_classes import BatchWorker, Worker
from .key_sources import key_rules_of
from .option_table import DEFAULTS, OPTIONS, Api, Scope
from .options import HandlerKind, HandlerOptions, handler_options
from .queue import Queue, Route
from .specification import Specification
from .stubs import refuse_handler


class CallDefinition(Protocol):
    """What the core needs of the definition of a job or a flow, whose payloads are the arguments of calls."""

    @property
    def defaults(self) -> Mapping[str, Any]:
        """The defaults of the parameters, which a stored payload may lack."""

    @property
    def parameters(self) -> list[inspect.Parameter]:
        """The parameters for which a caller gives arguments."""

    def content_of_json(self, data: Any, original: Headers | None = None) -> Content:
        """Returns the content for arguments that somebody has typed. Raises WrongPayload."""

    def content_of_stored(self, payload: Any, headers: Headers) -> Content:
        """Returns the content for a payload that other code may have stored. Raises WrongPayload."""

    def tick_content(self) -> Content:
        """Returns the content of a call without arguments. Raises WrongPayload."""

    def decode(self, event: Message) -> Any:
        """Returns an event's payload. Raises BadBody and NeedsNewerCode."""


class MissingFunction(Exception):
    """A payload names a function or a task that this code lacks. The message is that name."""


class Assignment(Struct, frozen=True):
    """A handler and how it is run. ``extensions`` names the built-in extensions that it needs. ``companions`` are
    queues that a consumer of this one serves too. If jobs share the queue, ``jobs`` has their own assignments.
    ``options`` then covers them all, and ``target`` calls the one that the event names. ``calls`` is set for a job or
    a flow. ``specification`` has the options of both queue and handler, and ``options`` is made from it.

    ``preflight`` repeats for ``postroom check deploy`` what the handler itself checks about a payload and its event
    before it calls the application. It may raise anything, such as ``MissingFunction``."""

    route: Route[Any]
    target: Any
    kind: HandlerKind
    specification: Specification
    options: HandlerOptions
    retry_rules: Mapping[type[Exception], RetryRule]
    place: SourceLine
    schedule: ScheduleTimes | None = None
    extensions: tuple[str, ...] = ()
    companions: tuple[str, ...] = ()
    jobs: Mapping[str, Assignment] = {}
    calls: CallDefinition | None = None
    role: QueueRole = QueueRole.JOB
    declared_by: DeclaredBy = DeclaredBy.ASSIGN_QUEUE
    option_place: OptionPlace | None = None
    preflight: Callable[[Any, Message], object] | None = None

    @property
    def queue(self) -> Queue[Any]:
        return self.route.queue

    def decode(self, event: Message) -> Any:
        """Returns an event's payload. Raises BadBody and NeedsNewerCode."""
        return self.route.decode(event) if self.calls is None else self.calls.decode(event)

    def for_event(self, headers: Headers) -> Assignment:
        """Returns the assignment of the event's job if the queue is shared and knows it, and otherwise this one."""
        return (self.job_named(h.name_of(headers)) or self) if self.jobs else self

    def job_named(self, name: str) -> Assignment | None:
        """Returns the job of this shared queue that has the name, or has had it."""
        if name in self.jobs:
            return self.jobs[name]
        entries = {name, f"{self.route.name}/{name}"}
        renamed = (job for job in self.jobs.values() if entries.intersection(job.specification["formerly"] or ()))
        return next(renamed, None)

    @property
    def key_rules(self) -> KeyRules | None:
        """The queue's options for keys, limits and priorities, with those of its jobs. None if it has none."""
        assignments = (self, *self.jobs.values())
        defaults = {
            assignment.route: {} if assignment.calls is None else assignment.calls.defaults
            for assignment in assignments
        }
        return key_rules_of(self.queue, defaults)

    @property
    def traits(self) -> QueueTraits:
        """What advice about the queue's options must know."""
        jobs = self.jobs.values() or [self]
        given = [name for name in RELEVANT_OPTIONS if any(job.specification[name] != DEFAULTS[name] for job in jobs)]
        return QueueTraits(self.declared_by.value, self.option_place or "", tuple(given))

    @property
    def where(self) -> str:
        """The handler's full name, for messages."""
        return f"{self.target.__module__}.{self.target.__qualname__}"


class HandlerDecorator(HandlerOptions, frozen=True, kw_only=True):
    """The part of the typed signature that ``assign_queue`` and ``flow`` have in common."""

    api: ClassVar[Api]

    timeout: Duration | UnsetType | None = UNSET  # type: ignore[assignment]
    batch_seconds: Duration = 1.0  # type: ignore[assignment]
    keep_results: Duration | None = None  # type: ignore[assignment]
    burst: tuple[Duration, Duration] = HandlerOptions().burst  # type: ignore[assignment]
    steady: tuple[Duration, Duration] = HandlerOptions().steady  # type: ignore[assignment]
    every: Duration | ScheduleTimes | None = None
    missed: Missed = "latest"
    retry_rules: Mapping[type[Exception], RetryRule] | None = None

    def specify(self, queue: str) -> Specification:
        """Parses the options that the decorator was given for this queue. Raises DeclarationError."""
        defaults = _signature_defaults(type(self))
        options = {name: getattr(self, name) for name in defaults if getattr(self, name) is not defaults[name]}
        return Specification.parse(self.api, f"queue {queue!r}", options)

    def check_queue(self, queue: object) -> None:
        if isinstance(queue, Queue | str):
            return
        # It is mostly the handler itself, under an ``@assign_queue`` without parentheses.
        name = getattr(queue, "__qualname__", repr(queue))
        message = (
            f"{self.api} was given {name}, which is not a queue: write @{self.api}(QUEUE) above the handler, with a "
            "Queue or the name of one"
        )
        refuse_declaration(DeclarationError(message))


@cache
def _signature_defaults(decorator: Callable[[str], HandlerDecorator]) -> dict[str, Any]:
    """Returns the value that each option has in a decorator that was not given it."""
    fields = structs.asdict(decorator(""))
    return {name: value for name, value in fields.items() if name in OPTIONS}


class AssignHandler(HandlerDecorator, frozen=True):
    """Makes the decorated function or class run the jobs of a queue. A queue can be assigned only once.

    Decorate a function that takes one payload, or a subclass of ``Worker`` or ``BatchWorker``. Each may be async.

    These options work like those of ``job``: ``timeout``, ``retry_rules``, ``group``, ``priority``, ``missed``,
    ``using``, ``thread_safe``, ``dedicated``, ``prefetch``, ``recycle_events``, ``recycle_memory``, ``keep_results``,
    ``burst`` and ``steady``. ``event_status`` returns a result that is kept.

    A class may set options as in Zulip: ``MAX_CONSUME_SECONDS``, ``PREFETCH``, ``batch_size`` and ``sleep_delay``.
    The options given here win.

    Args:
        queue: A ``Queue`` or a name. If no queue has that name yet, this declares one, and reads the payload's type
            from the function's annotation.
        enabled: False only declares the queue.
        is_test_queue: Zulip's option. True is refused: use ``enabled`` instead.

    Other Parameters:
        concurrency: How many jobs run at once in each process, on threads or as async tasks. It is 1 by default, and
            at most 1,000. A ``BatchWorker`` cannot raise it.
        processes: How many of a worker's processes run these jobs: 1 by default, and at most 256. In the shared pool
            of ``worker --processes``, its product with ``concurrency`` is an upper bound.
        max_concurrency: Lets ``postroom worker`` choose the ``concurrency``, up to this number. The jobs stay in one
            process, so they can share a pool of connections. They also overlap if they write to SQLite, until one
            finds it locked.
        batch_size: A batch runs as soon as it has this many jobs. The default is 100, and the maximum 10,000.
        batch_seconds: How long an incomplete batch waits for more jobs. The default is 1 second, and the maximum an
            hour.
        every: A schedule, as for ``job``. The payload of each job is a ``Tick``.
        once: Makes the job's writes to the database take effect exactly once, as for ``job``. The queue then refuses
            ``queue_json_request``.

    Raises:
        DeclarationError: The function, the class or an option is invalid, or the queue is assigned already.
    """

    api = Api.ASSIGN_QUEUE

    queue: Queue[Any] | str
    enabled: bool = True
    is_test_queue: bool = False

    def __post_init__(self) -> None:
        self.check_queue(self.queue)

    def __call__[W: Callable[..., Any]](self, target: W) -> W:
        if not isinstance(self.queue, Queue | str):
            return target
        name = self.queue.name if isinstance(self.queue, Queue) else self.queue
        try:
            if self.is_test_queue:
                raise DeclarationError(
                    f"queue {name!r}: Postroom has no test queues, because --all runs every queue; instead of"
                    " is_test_queue, pass enabled= with a setting that is true only in tests"
                )
            class_attributes.complete(target, name)
            if self.enabled:
                declared_by = _declared_by(target)
                queue = resolve_queue(self.queue, target)
                place = _option_place(target, declared_by)
                register(make_assignment(queue, target, self.specify(name), declared_by, option_place=place))
            else:
                resolve_queue(self.queue, target)  # publishers may still use it
        except DeclarationError as error:
            refuse_declaration(error)
        return target


def _declared_by(target: Any) -> DeclaredBy:
    """Tells the handlers of ``assign_queue`` apart. The bundled apps call it as an application does, but no message
    may ask the user to edit their code."""
    kind = _kind(target)
    if (target.__module__ or "").startswith("postroom."):
        return DeclaredBy.POSTROOM
    return DeclaredBy.BATCH_WORKER if kind.is_batch else DeclaredBy.ASSIGN_QUEUE


def _option_place(target: Any, declared_by: DeclaredBy) -> OptionPlace | None:
    """Returns where the application writes a handler's options. An adapter for another API names its own place."""
    if declared_by is DeclaredBy.POSTROOM:
        return None
    return getattr(target, "_postroom_option_place", OptionPlace.ASSIGN_QUEUE)


def _with_class_attributes[W: Callable[..., Any]](declare: W) -> W:
    """Wraps ``AssignHandler``, so that a handler class's attributes supply the options that the caller has left
    out."""

    @wraps(declare, updated=())
    def declaring(*arguments: Any, **options: Any) -> Callable[[Any], Any]:
        declaration = declare(*arguments, **options)

        def decorate(target: Any) -> Any:
            class_options = class_attributes.options_of(target, options)
            if not class_options:
                return declaration(target)
            return structs.replace(declaration, **class_options)(target)

        return decorate

    return cast(W, declaring)


assign_queue = declares(Api.ASSIGN_QUEUE)(_with_class_attributes(AssignHandler))


def make_assignment(
    route: Route[Any],
    target: Any,
    specification: Specification,
    declared_by: DeclaredBy,
    *,
    extensions: tuple[str, ...] = (),
    companions: tuple[str, ...] = (),
    role: QueueRole = QueueRole.JOB,
    option_place: OptionPlace | None = None,
) -> Assignment:
    """Merges a handler's options with those of its route, validates the result, and returns the assignment without
    registering it. Every API calls this. ``option_place`` says where advice sends the user, and without it no
    option is recommended. Raises DeclarationError."""
    queue = route.queue
    refuse_handler(queue.name)
    kind = _kind(target)
    specification = specification.replace(**route.specification.select(Scope.QUEUE))
    options = handler_options(queue.name, kind, specification)
    if options.max_concurrency and not options.thread_safe and not declared_by.is_job:
        raise DeclarationError(
            f"queue {queue.name!r}: thread_safe=False runs one job in each process; replace max_concurrency with "
            "processes"
        )
    if kind.is_batch:
        _check_queue_allows_batches(queue)
    if queue.specification["cost_rate"] is not None and route.cost is None:
        raise DeclarationError(
            f"queue {queue.name!r} has a cost_rate, so say what a call of {route.label!r} costs: name a parameter, "
            'as in cost="tokens", or give a function, as in cost=lambda arguments: 0'
        )
    schedule = None
    if specification["every"] is not None:
        schedule = _schedule(queue, specification["every"], specification["missed"])
    if specification["formerly"]:
        extensions += ("former_names",)
    if options.once:
        extensions += ("once",)
    if options.keep_results is not None:
        extensions += ("results",)
    rules = specification["retry_rules"]
    return Assignment(
        route=route,
        target=target,
        kind=kind,
        specification=specification,
        options=options,
        retry_rules={} if rules is None else rules,
        place=here(),
        schedule=schedule,
        extensions=extensions,
        companions=companions,
        role=role,
        declared_by=declared_by,
        option_place=option_place,
    )


def _check_queue_allows_batches(queue: Queue[Any]) -> None:
    if queue.order is not None:
        raise DeclarationError(
            f"queue {queue.name!r} has order_by, and a batch handler runs many jobs of a key at once: "
            "use a Worker, or a function"
        )
    if queue.has_keys or queue.priorities:
        raise DeclarationError(
            f"queue {queue.name!r} has a limit, a rate, unique_by, fair_by or priorities, which are for single "
            "jobs: use a Worker, or a function"
        )


def accepts_ticks(payload: Any) -> bool:
    """Returns whether a queue with this type of payload can have a schedule."""
    has_only_defaults = getattr(payload, "__required_keys__", None) == frozenset()
    return payload in (Any, Tick) or has_only_defaults


def _schedule(queue: Queue[Any], every: Duration | ScheduleTimes, missed: Missed) -> ScheduleTimes:
    try:
        schedule = parse_schedule(every, missed)
    except DeclarationError as error:
        raise DeclarationError(f"queue {queue.name!r}: {error}") from None
    queue.declared_payload.check(partial(_check_accepts_ticks, queue.name))
    if queue.order is not None:
        raise DeclarationError(f"queue {queue.name!r} has order_by, and the jobs of a schedule have no key")
    queue.has_schedule = True
    return schedule


def _check_accepts_ticks(queue: str, payload: Any) -> None:
    if not accepts_ticks(payload):
        raise DeclarationError(
            f"queue {queue!r} carries {name_of(payload)}, and a schedule publishes Tick: give the schedule"
            " a queue of its own, whose handler publishes here"
        )


def register(assignment: Assignment) -> None:
    """Makes this the handler of its queue. Raises DeclarationError if the queue has another."""
    name = assignment.queue.name
    assignments = current().registry.assignments
    existing = assignments.get(name)
    if existing is not None and existing.place.conflicts_with(assignment.place):
        raise DeclarationError(
            f"queue {name!r} has a handler already, {existing.where} at {existing.place}; "
            f"{assignment.where} at {assignment.place} cannot be a second handler"
        )
    assignments[name] = assignment


def _kind(target: Any) -> HandlerKind:
    if inspect.isclass(target) and issubclass(target, Worker | BatchWorker):
        return _kind_of_class(target)
    if inspect.isgeneratorfunction(target) or inspect.isasyncgenfunction(target):
        raise DeclarationError(
            f"{target.__qualname__} is a generator, so calling it would run nothing: remove its yield"
        )
    if inspect.iscoroutinefunction(target):
        return HandlerKind.ASYNC
    if inspect.isfunction(target):
        return HandlerKind.FUNCTION
    raise DeclarationError(
        f"{target!r} cannot be assigned a queue: it must be a Worker or BatchWorker subclass, or a function"
    )


def _kind_of_class(target: type) -> HandlerKind:
    name = "consume" if issubclass(target, Worker) else "consume_batch"
    consume = getattr(target, name)
    if inspect.isabstract(target):
        missing = ", ".join(sorted(target.__abstractmethods__))  # type: ignore[attr-defined]
        raise DeclarationError(f"{target.__qualname__} cannot be assigned a queue: it does not define {missing}")
    if inspect.isgeneratorfunction(consume) or inspect.isasyncgenfunction(consume):
        raise DeclarationError(
            f"{target.__qualname__}.{name} is a generator, so calling it would run nothing: remove its yield"
        )
    if inspect.isfunction(inspect.getattr_static(target, name)):
        _check_arguments(consume, None, None)  # These stand for self and the payload.
    if inspect.iscoroutinefunction(consume):
        return HandlerKind.ASYNC if name == "consume" else HandlerKind.ASYNC_BATCH
    for hook in ("start", "stop"):
        if inspect.iscoroutinefunction(getattr(target, hook)):
            raise DeclarationError(
                f"{target.__qualname__}.{hook} is async, and {name} is not: make both async, or both synchronous"
            )
    return HandlerKind.CLASS if name == "consume" else HandlerKind.BATCH


def _check_arguments(function: Any, *placeholders: None) -> None:
    """Raises DeclarationError unless ``function`` accepts as many positional arguments as ``placeholders`` has."""
    # A decorator may supply the other arguments of the function that it wraps.
    function_signature = signature(function, follow_wrapped=False)
    try:
        function_signature.bind(*placeholders)
    except TypeError:
        names = ", ".join(function_signature.parameters)
        if "run" in function_signature.parameters:
            advice = "write @flow above a function that takes a Run"
        elif len(function_signature.parameters) >= len(placeholders):
            advice = "if you need several values, publish a dataclass"
        elif len(placeholders) > 1 and "self" not in function_signature.parameters:
            advice = "a method also needs self as its first parameter"
        else:
            advice = "add a parameter for it"
        raise DeclarationError(
            f"{function.__qualname__}({names}) cannot be a handler, because that is called with one argument, the "
            f"event's payload; {advice}"
        ) from None


def resolve_queue(queue: Queue[Any] | str, target: Any, read_type: Callable[[], Any] | None = None) -> Queue[Any]:
    """Returns the handler's queue, and declares it if only a new name is given. A queue without a payload type gets
    the handler's. Raises DeclarationError if the payload types of queue and handler differ. ``read_type`` returns
    the handler's, unless that is its first annotation."""
    if read_type is None:
        if not inspect.isclass(target):
            _check_arguments(target, None)
        read_type = partial(_payload_type, target)
    existing_queue: Queue[Any] | None = current().registry.queues.get(queue) if isinstance(queue, str) else queue
    if existing_queue is None or (isinstance(queue, str) and not existing_queue.place.conflicts_with(here())):
        return Queue(str(queue), DeclaredPayload(lambda: Codec(read_type()), target))
    read_codec = partial(_common_codec, existing_queue.name, existing_queue.declared_payload, target, read_type)
    existing_queue.set_payload(DeclaredPayload(read_codec, target))
    return existing_queue


def _common_codec(queue: str, of_queue: DeclaredPayload, target: Any, read_type: Callable[[], Any]) -> Codec[Any]:
    """Returns the codec for a queue's type, or else for that of its handler. Raises DeclarationError."""
    codec = of_queue.codec()
    payload_type = read_type()
    if codec.type is Any:
        return Codec(payload_type)
    if payload_type is not Any and without_metadata(payload_type) != without_metadata(codec.type):
        raise DeclarationError(
            f"{target.__qualname__} consumes {payload_type!r}, but queue {queue!r} carries {codec.type!r}"
        )
    return codec


def _payload_type(target: Any) -> Any:
    """Returns the payload type in a function's first annotation or a class's generic base, or Any. Raises
    UnreadableAnnotations."""
    if not inspect.isclass(target):
        first_parameter = next(iter(signature(target).parameters), "")
        try:
            annotation = type_hint(target, first_parameter, include_extras=True)
        except UNREADABLE as error:
            raise unreadable_annotations(target.__qualname__, error) from error
        # The metadata of a pydantic type, such as the discriminator of a union, says how to decode it.
        return annotation if mentions_pydantic(annotation) else without_metadata(annotation)
    for cls in target.__mro__:
        for base in getattr(cls, "__orig_bases__", ()):
            if get_origin(base) in (Worker, BatchWorker):
                payload = get_args(base)[0]
                return Any if isinstance(payload, TypeVar) else payload
    return Any
