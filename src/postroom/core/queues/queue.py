"""``Queue``, which declares a queue's name, its payload type, its retries and its limits.

With ``unique_by``, an event with a delay is compared when it is due. Steps of flows
always run. A rate starts afresh when the queue's options change, after a purge, and after
a crash or failover of PostgreSQL. Batch handlers cannot have limits, ``fair_by``, ``unique_by`` or ``priorities``.
"""

import inspect
import re
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import cached_property, partial
from inspect import markcoroutinefunction
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Final,
    NoReturn,
    Protocol,
    TypedDict,
    Unpack,
    is_typeddict,
    overload,
)

from postroom.base.policy.key_rules import UNLIMITED, Keep, StartLimits, Throttle, Uniqueness
from postroom.base.policy.rates import MAX_COST, CostRate, parse_rate
from postroom.base.policy.retry_plan import UNLIMITED_ATTEMPTS, RetryPlan
from postroom.base.system.annotations import signature
from postroom.base.system.durations import Duration
from postroom.base.wire import headers as h
from postroom.base.wire.call_details import details_header, types_of
from postroom.base.wire.codec import BadBody, Codec, parse, to_json
from postroom.base.wire.message import Content, Message
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError, WrongPayload, did_you_mean

from .declared_payload import DeclaredPayload
from .declaring import SourceLine, calling_line, declares, here, refuse_declaration
from .option_table import DEFAULTS, Api, option_names
from .payload_cost import CostOption, PayloadCost
from .payload_key import KeyOption, PayloadKey, check_field
from .specification import Specification

DEBOUNCE_MAX_FACTOR: Final = 10

_ANY_PAYLOAD: Final = DeclaredPayload(partial(Codec, Any))
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}")


class QueueOptions[P](TypedDict, total=False):
    """The options of ``Queue``, for type checkers."""

    max_attempts: int
    backoff: Duration | Sequence[Duration]
    retry_for: Duration | None
    max_crashes: int
    expires: Duration | None
    max_bytes: int
    version: int
    upgrade: Callable[[Any, int], Any] | None
    order_by: KeyOption[P] | None
    limit: int | None
    rate: str | None
    cost: CostOption[P] | None
    cost_rate: str | None
    limit_by: KeyOption[P] | None
    total_limit: int | None
    total_rate: str | None
    unique_by: KeyOption[P] | None
    keep: Keep
    debounce: Duration | None
    debounce_max: Duration | None
    fair_by: KeyOption[P] | None
    priorities: bool
    search_by: str | Sequence[str]
    keep_details: bool | None


class LimitOptions(TypedDict, total=False):
    """The arguments of ``set_limits``."""

    key: object
    limit: int | None
    rate: str | None
    cost_rate: str | None
    paused: bool | None
    total_limit: int | None
    total_rate: str | None
    connection: Any


class LimitSender(Protocol):
    """Publishes the changes of ``set_limits``. Publishing is a higher layer, so ``postroom/__init__.py`` sets it."""

    def send(self, route: Route[Any], options: LimitOptions) -> None: ...
    def asend(self, route: Route[Any], options: LimitOptions) -> Coroutine[Any, Any, None]: ...


class Route[P]:
    """The way of one kind of payload into a ``queue`` and out of it: its type, its version, its retries and its
    unique key. A ``Queue`` is the route of its own payloads. Each ``job`` on a shared queue has another."""

    limit_sender: ClassVar[LimitSender]

    def __init__(self, queue: Queue[Any], job: str, specification: Specification) -> None:
        self.queue = queue
        self.name: str = queue.name
        """The name of the queue."""
        self.job = job
        self.specification = specification
        self.max_attempts: int = specification["max_attempts"]
        self.backoff: Any = specification["backoff"]
        """Seconds, or a tuple of them if the declaration gives a list."""
        self.retry_for: float | None = specification["retry_for"]
        if self.retry_for is not None and "max_attempts" not in specification.given:
            self.max_attempts = UNLIMITED_ATTEMPTS
        self.version: int = specification["version"]
        self.knows_version = "version" in specification.given
        """Whether the version is a fact. A ``Queue`` that only names another service's job does not know it."""
        self.upgrade: Callable[[Any, int], Any] | None = specification["upgrade"]
        self.declared_payload = _ANY_PAYLOAD
        self.has_schedule = False
        self.unique_by: PayloadKey | None = None
        self.uniqueness: Uniqueness | None = None
        self.cost: PayloadCost | None = None
        self.expires: float = specification["expires"] or 0.0
        """The seconds after its due time at which an event expires by default, or 0 for never."""

    @staticmethod
    def of_job(queue: Queue[Any], job: str, payload: DeclaredPayload, specification: Specification) -> Route[Any]:
        """Returns the route of a job on a shared queue. Raises DeclarationError."""
        if not _NAME.fullmatch(job):
            raise DeclarationError(f"{job!r} cannot name a job: use up to 100 letters, digits, '_', '.' and '-'")
        route: Route[Any] = Route(queue, job, specification)
        route._check_version()
        route.set_payload(payload)
        route._set_uniqueness()
        route._set_cost()
        return route

    def set_payload(self, payload: DeclaredPayload) -> None:
        """Gives the route the type of its payloads. Raises DeclarationError if that does not fit its keys."""
        self.declared_payload = payload
        with suppress(AttributeError):
            del self.codec
        for key in self.keys:
            payload.check(key.check)
        if self.cost is not None:
            payload.check(self.cost.check)

    @cached_property
    def codec(self) -> Codec[P]:
        """Raises DeclarationError for a mistake in annotations that could not be read at the declaration."""
        return self.declared_payload.codec()

    @property
    def retry_plan(self) -> RetryPlan:
        return RetryPlan(self.max_attempts, self.backoff, self.retry_for)

    @property
    def label(self) -> str:
        """The name of the job if it shares its queue, and otherwise that of the queue."""
        return self.job or self.name

    @property
    def payload(self) -> Any:
        """The type of the payloads; ``Any`` where none was given."""
        return self.codec.type

    @property
    def unique(self) -> bool:
        """Whether it has ``unique_by``."""
        return self.unique_by is not None

    @property
    def unique_label(self) -> str:
        """What tells the key of ``unique_by`` from those of other jobs, and from that of an earlier option."""
        assert self.unique_by is not None
        return f"{self.job} {self.unique_by.name}".lstrip()

    @property
    def keys(self) -> list[PayloadKey]:
        """The keys that a publish reads from the payload."""
        queue = self.queue
        return [key for key in (queue.order, queue.counted_by, queue.fair_by, self.unique_by) if key is not None]

    @property
    def has_keys(self) -> bool:
        """Whether the events have keys, by which a broker may shard them."""
        queue = self.queue
        return queue.throttle is not None or queue.order is not None or queue.fair_by is not None or self.unique

    def set_limits(self, **options: Unpack[LimitOptions]) -> None:
        """Changes the limits of a key or of the whole queue, or pauses a key, as in ``set_limits(key=7, limit=10)``.

        An option that you leave out keeps its value, and None restores the declared one. The change joins the open
        transaction as an enqueue does, reaches all workers within seconds, and survives deploys. It interrupts no
        job. On a shared queue, it applies to all the queue's jobs.

        Other Parameters:
            key: A value of ``limit_by`` or ``fair_by``, or else of ``order_by`` or ``unique_by``. Give a tuple for
                several fields. If a function computes the key, give its result, or a dict of a call's arguments.
            limit: How many of the key's jobs may run at the same time. It needs no key if the declared ``limit``
                counts the whole queue.
            rate: How many of the key's jobs may start, as in ``"100/m"``. It needs a key as ``limit`` does.
            cost_rate: What the key's jobs may cost, as in ``"60000/m"``, if the queue declares a ``cost_rate``. It
                needs a key as ``limit`` does. The declared rate still decides which calls are too large.
            paused: True starts no more of the key's jobs, and no more steps of its flows. The call then waits
                2 seconds, until the workers follow it. In a transaction it cannot wait, and that time begins at the
                commit. False resumes the jobs, and also ends a hold.
            total_limit: The limit of the whole queue. Give no key with it.
            total_rate: The rate of the whole queue. Give no key with it.
            connection: The transaction to join, as for an enqueue.

        Raises:
            PostroomError: The key or a value is invalid, the queue declares neither a key nor a limit, or the broker
                is RabbitMQ. Nothing has changed.
            PublishError: The broker has not confirmed the change. It is safe to repeat the call.
        """
        self.limit_sender.send(self, options)

    @markcoroutinefunction
    def aset_limits(self, **options: Unpack[LimitOptions]) -> Coroutine[Any, Any, None]:
        """Works like ``set_limits``, from async code."""
        return self.limit_sender.asend(self, options)

    def encode(self, payload: Any, *, is_stored: bool = False) -> bytes:
        """Encodes a payload as JSON. Raises WrongPayload if it has the wrong type or exceeds ``max_bytes``. One that
        a schedule has stored may have keys that the type no longer has."""
        is_tick = self.has_schedule and _is_tick(payload)
        return self.check_size(self.codec.encode(self.name, payload, may_drop_keys=is_stored or is_tick))

    def content(self, payload: Any) -> Content:
        """Does what ``encode`` does, and adds the header for the types that JSON would lose."""
        is_tick = self.has_schedule and _is_tick(payload)
        body, note = self.codec.encode_noted(self.name, payload, is_call=False, may_drop_keys=is_tick)
        return Content(self.check_size(body), details_header(self.name, {}, 0, note) if note else {})

    def check_size(self, body: bytes) -> bytes:
        """Returns an encoded payload, or raises WrongPayload if it exceeds ``max_bytes``."""
        if len(body) > self.queue.max_bytes:
            raise WrongPayload(
                f"the payload for queue {self.name!r} is {len(body)} bytes as JSON, its max_bytes is "
                f"{self.queue.max_bytes}; store large data elsewhere and pass a reference"
            )
        return body

    def decode(self, event: Message) -> P:
        """Returns an event's payload, upgraded if it has an older version. Raises BadBody and NeedsNewerCode."""
        is_outdated = self.is_outdated(event)
        payload = self.codec.convert(self.upgraded_data(event)) if is_outdated else self.codec.decode(event.body)
        if h.CALL_DETAILS not in event.headers:
            return payload
        body = to_json(payload) if is_outdated else event.body
        return self.codec.restore(payload, body, types_of(event))

    def upgraded_data(self, event: Message) -> Any:
        """Returns what ``upgrade`` makes of an outdated event's JSON. Raises BadBody."""
        assert self.upgrade is not None
        version = _version_of(event)
        data = parse(event.body)
        try:
            return self.upgrade(data, version)
        except Exception as error:
            raise BadBody(f"upgrade() from version {version} raised {type(error).__name__}: {error}") from error

    def is_outdated(self, event: Message) -> bool:
        """Returns whether the event's payload has an older version."""
        return self.version > 1 and _version_of(event) < self.version

    def _check_version(self) -> None:
        if self.version > 1 and self.upgrade is None:
            raise DeclarationError(
                f"queue {self.name!r} is at version {self.version}: give upgrade=, which turns older jobs into it"
            )

    def _set_cost(self) -> None:
        """Validates and sets ``cost``. Raises DeclarationError."""
        cost = self.specification["cost"]
        if cost is None:
            return
        cost_rate = _make_cost_rate(self.queue.specification["cost_rate"])
        if cost_rate is None:
            place = "its Queue" if self.job else "it"
            raise DeclarationError(
                f'queue {self.label!r}: cost is what cost_rate counts; give {place} one, such as cost_rate="60000/m"'
            )
        self.cost = PayloadCost(self.label, cost, cost_rate)
        self.declared_payload.check(self.cost.check)

    def _set_uniqueness(self) -> None:
        """Validates and sets ``unique_by`` and the options that go with it. Raises DeclarationError."""
        name = self.label
        unique_by = self.specification["unique_by"]
        keep = self.specification["keep"]
        debounce = self.specification["debounce"] or 0.0
        debounce_max = self.specification["debounce_max"]
        if debounce_max and not 0 < debounce <= debounce_max:
            raise DeclarationError(
                f"queue {name!r}: debounce_max needs a debounce of at most {debounce_max:g} s, "
                f"such as debounce={debounce_max / 10:g}"
            )
        if unique_by is None:
            if debounce or keep != "latest":
                option = "debounce" if debounce else "keep"
                raise DeclarationError(f"queue {name!r}: {option} compares the jobs of a key; give unique_by= too")
            return
        if self.queue.order is not None:
            raise DeclarationError(
                f"queue {name!r} has order_by, which runs every job of a key, one at a time: leave out unique_by"
            )
        self.unique_by = PayloadKey(name, "unique_by", unique_by, self.declared_payload)
        self.uniqueness = Uniqueness(keep, debounce, debounce_max or DEBOUNCE_MAX_FACTOR * debounce)


def _show_options[F: Callable[..., Any]](constructor: F) -> F:
    """Lets ``help`` and ``inspect.signature`` show each option of ``Queue`` in the place of ``**options``."""
    declared = signature(constructor)
    *parameters, _ = declared.parameters.values()
    for name, annotation in QueueOptions.__annotations__.items():
        parameters.append(
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=DEFAULTS[name], annotation=annotation)
        )
    vars(constructor)["__signature__"] = declared.replace(parameters=parameters)
    return constructor


class Queue[P](Route[P]):
    """A queue for payloads of one type. Creating it registers it, and opens no connection.

    These options work like those of ``job``: ``max_attempts``, ``backoff``, ``retry_for``, ``max_crashes``,
    ``expires``, ``limit``, ``rate``, ``cost``, ``cost_rate``, ``limit_by``, ``total_limit``, ``total_rate``,
    ``fair_by``, ``priorities``, ``order_by``, ``unique_by``, ``keep``, ``debounce``, ``debounce_max``, ``version``,
    ``upgrade`` and ``keep_details``. Give a key as the name of a field of the payload, a tuple of such names, or a
    function of the payload.

    A queue has the methods ``set_limits`` and ``aset_limits``: see ``Job.set_limits``.

    Args:
        name: Up to 100 ASCII letters, digits, ``_``, ``.`` and ``-``. It must not begin with ``.`` or ``-``, or end
            in ``.dead`` or ``.stream``.
        payload: The type of the value that each job carries: a dataclass, TypedDict, ``msgspec.Struct``, pydantic
            model or any other JSON type. The default is the annotation of the queue's function, or else any JSON.

    Other Parameters:
        max_bytes: A larger payload is refused. If another program has enqueued it, it becomes a dead letter. The
            default is 1 MiB, and the maximum 16 MiB.
        search_by: Up to 10 fields of the payload's JSON by which finished jobs can be found in the history. ``"."``
            is the whole payload, if that is a text or a number.

    Raises:
        DeclarationError: The name or an option is invalid, or the queue is declared twice. You may repeat
            ``Queue(name)`` for a queue that another program serves.
    """

    @overload
    def __init__(self, name: str, payload: type[P], **options: Unpack[QueueOptions[P]]) -> None: ...
    @overload
    def __init__(self: Queue[Any], name: str, payload: Any = ..., **options: Unpack[QueueOptions[Any]]) -> None: ...
    @declares(Api.QUEUE)
    @_show_options
    def __init__(self, name: str, payload: Any = Any, **options: Any) -> None:
        for option in options:
            if option not in option_names(Api.QUEUE):
                hint = did_you_mean(option, option_names(Api.QUEUE), only_typos=True)
                raise TypeError(f"Queue.__init__() got an unexpected keyword argument {option!r}{hint}")
        try:
            specification = Specification.parse(Api.QUEUE, f"queue {name!r}", options)
        except DeclarationError as error:
            refuse_declaration(error)
            self._set_attributes(name, Specification())  # The import goes on, to find further mistakes.
            return
        self._set_attributes(name, specification)
        try:
            self._declare(payload)
        except DeclarationError as error:
            refuse_declaration(error)

    def _set_attributes(self, name: str, specification: Specification) -> None:
        self.name = name
        super().__init__(self, "", specification)
        self.max_crashes: int = specification["max_crashes"]
        self.max_bytes: int = specification["max_bytes"]
        self.order: PayloadKey | None = None
        self.throttle: Throttle | None = None
        self.total: StartLimits | None = None
        self.counted_by: PayloadKey | None = None
        """The key to which the limits apply."""
        self.counts_unique_key = False
        """Whether ``limit_by`` names the key of ``unique_by``."""
        self.fair_by: PayloadKey | None = None
        self.inherits_tenants = False
        """Whether the events are the steps of a flow with ``limit_by``. They take turns if the broker can do that."""
        self.priorities: bool = specification["priorities"]
        self.search_by: tuple[str, ...] = ()
        self.is_shared = False
        """Whether jobs share the queue, so that each event must name its job."""
        self.is_implied = False
        """Whether ``@job(queue=…)`` has declared the queue, because it was given only a name."""
        self.place = here()
        self._given_payload: Any = None

    def _declare(self, payload: Any) -> None:
        """Checks the options against each other and the type of the payload, and registers the queue. Raises
        DeclarationError."""
        options = self.specification
        self._check_name()
        self._check_version()
        self._given_payload = payload
        if not isinstance(payload, DeclaredPayload):
            payload = DeclaredPayload(partial(Codec, payload))
        self.set_payload(payload)
        self.set_history(options)
        if options["order_by"] is not None:
            self.order = PayloadKey(self.name, "order_by", options["order_by"], payload)
        self._set_uniqueness()
        self._set_cost()
        limits = _make_limits(options["limit"], options["rate"], options["cost_rate"])
        self._set_keys(limits)
        total = _make_limits(options["total_limit"], options["total_rate"])
        if options["limit_by"] is None or self.counted_by is None:
            total = self._combine_limits(limits, total)
            limits = UNLIMITED
        self._set_declared_limits(limits, total)
        self._check_priorities()
        self._register()

    def _register(self) -> None:
        queues = current().registry.queues
        namesake = queues.get(self.name)
        if namesake is not None and namesake.place.conflicts_with(self.place) and not self._repeats(namesake):
            if namesake.is_implied:
                raise _only_named(self.name, self.place, namesake.place)
            if self.name in current().registry.stubs:
                raise DeclarationError(
                    f"queue {self.name!r} is declared twice, by the stub at {namesake.place} and at {self.place}: "
                    "import only one of them. A service that has the job itself needs no stub"
                )
            raise DeclarationError(
                f"queue {self.name!r} is declared twice, at {namesake.place} and at {self.place}; "
                "import the one Queue, or give the other queue or job another name"
            )
        queues[self.name] = self

    def _repeats(self, earlier: Queue[Any]) -> bool:
        """Returns whether this only refers again to a queue that another program serves: both give just the name, or
        a function runs the same declaration once more."""
        registry = current().registry
        if self.name in registry.assignments or self.name in registry.stubs:
            return False
        if (self._given_payload, self.specification) != (earlier._given_payload, earlier.specification):
            return False
        is_only_name = self._given_payload is Any and not self.specification.given
        return is_only_name or str(self.place) == str(earlier.place)

    def check_named_by_job(self) -> None:
        """Raises DeclarationError if the job that is being declared gives only this queue's name, and the ``Queue``
        is declared in another file. A process that imports only the job would publish without the queue's options."""
        job = here()
        if not self.is_implied and self.place.file not in (job.file, calling_line().file):
            raise _only_named(self.name, self.place, job)

    if not TYPE_CHECKING:  # RQ's methods. ``__getattr__`` would slow down the attributes that every publish reads.

        @property
        def enqueue(self) -> NoReturn:
            raise AttributeError(
                "a Queue does not enqueue functions: write @job(queue=…) above the function, and then "
                "function.enqueue(…) or function.with_options(delay=…).enqueue(…)"
            )

        enqueue_in = enqueue_at = enqueue_call = enqueue_job = enqueue

    def _check_name(self) -> None:
        name = self.name
        if not isinstance(name, str) or not _NAME.fullmatch(name) or name.endswith((".dead", ".stream")):
            raise DeclarationError(
                f"{name!r} cannot name a queue: use up to 100 letters, digits, '_', '.' and '-', "
                "and do not end in '.dead' or '.stream'"
            )

    def set_history(self, specification: Specification) -> None:
        """Sets ``search_by``. Raises DeclarationError if the payload lacks one of the fields."""
        self.declared_payload.check(partial(self._check_paths, specification["search_by"]))
        self.search_by = specification["search_by"]

    def _check_paths(self, paths: tuple[str, ...], payload: Any) -> None:
        # The paths have the names in the JSON. Only dataclasses and TypedDicts are sure to use the same.
        if hasattr(payload, "__dataclass_fields__") or is_typeddict(payload):
            for path in {*paths} - {"."}:
                check_field(self.name, "search_by", path.partition(".")[0], payload)

    def _set_keys(self, limits: StartLimits) -> None:
        """Sets the key that ``limit`` and ``rate`` count, and the one that takes turns. Raises DeclarationError."""
        limit_by = self.specification["limit_by"]
        fair_by = self.specification["fair_by"]
        unique_by = self.specification["unique_by"]
        self.counted_by = self.unique_by
        # One line then serves both options, which every broker can enforce.
        self.counts_unique_key = limit_by is not None and limit_by == unique_by and limits.at_once <= 1
        if limit_by is None or self.counts_unique_key:
            if fair_by is not None:
                self.fair_by = PayloadKey(self.name, "fair_by", fair_by, self.declared_payload)
            return
        if fair_by not in (None, limit_by):
            raise DeclarationError(f"queue {self.name!r}: the keys of limit_by take turns already; leave out fair_by")
        tenant = PayloadKey(self.name, "limit_by", limit_by, self.declared_payload)
        if limits == UNLIMITED:
            self.fair_by = tenant
        else:
            self.counted_by = tenant

    def _combine_limits(self, limits: StartLimits, total: StartLimits) -> StartLimits:
        """Returns the limits of the whole queue, including ``limit`` and ``rate``. Raises DeclarationError."""
        for option, own, of_total in (
            ("limit", limits.at_once, total.at_once),
            ("rate", limits.interval, total.interval),
        ):
            if own and of_total:
                raise DeclarationError(
                    f"queue {self.name!r}: {option} and total_{option} both count the whole queue; leave out one of "
                    f"them, or give limit_by, so that {option} counts each key"
                )
        at_once = limits.at_once or total.at_once
        return StartLimits(at_once, limits.interval or total.interval, cost_rate=limits.cost_rate)

    def _set_declared_limits(self, per_key: StartLimits, total: StartLimits) -> None:
        """Gives the limits to their levels."""
        if self.counted_by is not None:
            is_unique = self.counted_by is self.unique_by
            at_once = 1 if is_unique else per_key.at_once
            self.throttle = Throttle(
                at_once, per_key.interval, by_key=True, unique=is_unique, cost_rate=per_key.cost_rate
            )
            self.total = None if total == UNLIMITED else total
        elif total != UNLIMITED:
            self.throttle = Throttle(total.at_once, total.interval, cost_rate=total.cost_rate)

    def _check_priorities(self) -> None:
        if self.priorities and self.order is not None:
            raise DeclarationError(
                f"queue {self.name!r} has order_by, whose jobs cannot overtake each other: leave out priorities"
            )

    def __repr__(self) -> str:
        if not self.declared_payload.is_read:
            return f"Queue({self.name!r}, …)"
        return f"Queue({self.name!r}, {getattr(self.payload, '__name__', self.payload)})"


class HasQueue(Protocol):
    """A job or a flow."""

    @property
    def queue(self) -> Queue[Any]: ...


class DjangoTask(Protocol):
    """A task of Django."""

    @property
    def module_path(self) -> str: ...


QueueLike = Route[Any] | HasQueue | DjangoTask | str
"""What names a queue in a call."""


def _only_named(name: str, queue: SourceLine, job: SourceLine) -> DeclarationError:
    """Returns the error for a job that refers to a ``Queue`` only by its name, and so may lack its options. ``queue``
    and ``job`` are the lines of their declarations."""
    variable = re.sub(r"^(?=\d)|\W", "_", name)
    return DeclarationError(
        f"queue {name!r} is declared as a Queue at {queue}, but the job at {job} gives only its name, and would lack "
        f"its options, such as its rate, unless that line has run first: write {variable} = Queue({name!r}, …), "
        f"import that or put it above the job, and write @job(queue={variable})"
    )


def _is_tick(payload: Any) -> bool:
    """Returns whether this is the JSON of a schedule's ``Tick``, whose time the handler need not take."""
    return isinstance(payload, dict) and list(payload) == ["due"]


def _version_of(event: Message) -> int:
    return max(1, h.number(event.headers, h.VERSION, 1))


def _make_limits(limit: int | None, rate: str | None, cost_rate: str | None = None) -> StartLimits:
    parsed_rate = parse_rate(rate)
    interval = 0.0 if parsed_rate is None else parsed_rate.interval
    return StartLimits(limit or 0, interval, cost_rate=_make_cost_rate(cost_rate))


def _make_cost_rate(cost_rate: str | None) -> CostRate | None:
    rate = parse_rate(cost_rate)
    if rate is None:
        return None
    return CostRate(rate.interval, max_cost=float(min(rate.amount, MAX_COST)), period=rate.period)
