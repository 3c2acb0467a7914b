"""The decorator ``@flow``, which declares a flow's handler and its two companion queues."""

import inspect
from collections.abc import Callable, Iterable, Sequence
from functools import partial, wraps
from typing import Any, Concatenate, Final, Protocol, Unpack, cast, overload

from msgspec import UNSET, UnsetType, structs

from postroom.base.policy.retry_rule import RetryRule
from postroom.base.system.annotations import (
    UNREADABLE,
    UnreadableAnnotations,
    name_after,
    signature,
    type_hint,
    unreadable_annotations,
)
from postroom.base.system.durations import Duration
from postroom.base.text.advice import DeclaredBy, OptionPlace
from postroom.base.wire import headers as h
from postroom.base.wire.codec import Codec
from postroom.base.wire.flow_queues import QueueRole, signals_queue, steps_queue
from postroom.base.wire.message import Message
from postroom.base.wire.values import may_contain_sets, with_sorted_sets
from postroom.errors import DeclarationError, StepFailed, WrongPayload
from postroom.extend import (
    OPTIONS,
    Api,
    DeclaredPayload,
    HandlerDecorator,
    LimitOptions,
    Queue,
    Scope,
    Specification,
    accepts_ticks,
    claim_former_addresses,
    current_attempt,
    declares,
    declaring_function,
    find_queue,
    make_assignment,
    refuse_declaration,
    refuse_stub,
    register,
    register_stub,
    resolve_queue,
)

from .calls.arguments import FlowArguments, NamedArguments, SingleArgument, payload_type
from .calls.definition import JobDefinition, function_to_declare
from .calls.function import DeclaredFunction
from .flows import signals, step_handler
from .flows.definition import Definition
from .flows.handler import run_async_flow, run_flow
from .flows.messages import FlowCancellation, FlowNotification, ParallelCall, Signal
from .flows.run import AsyncRun, Run
from .flows.step_context import call_in_thread
from .jobs.enqueuer import EnqueueOptions, Enqueuer, add_methods
from .jobs.observer import ObserverMethods
from .jobs.stubs import stub_function, stub_specification
from .results.results import DEFAULT_RETENTION

MAX_SIGNAL_THREADS: Final = 8
"""The queue of signals gets its flow's ``concurrency``, up to this number."""

StepPayload = ParallelCall | FlowNotification | FlowCancellation
"""Release 0.2 has sent notifications and cancellations through the queue of steps."""


class FlowFunction[RunType, **P, R](ObserverMethods[R], Protocol):
    """A function that is decorated with ``@flow``. ``P`` are its parameters after the ``Run``."""

    queue: Queue[Any]
    __name__: str
    __qualname__: str

    def __call__(self, run: RunType, *args: P.args, **kwargs: P.kwargs) -> R: ...
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    def enqueue_many(self, payloads: Iterable[Any], /) -> list[str]: ...
    async def aenqueue_many(self, payloads: Iterable[Any], /) -> list[str]: ...
    def with_options(self, **options: Unpack[EnqueueOptions]) -> Enqueuer[P]: ...
    def set_limits(self, **options: Unpack[LimitOptions]) -> None: ...
    async def aset_limits(self, **options: Unpack[LimitOptions]) -> None: ...


class DeclareFlow(HandlerDecorator, frozen=True):
    """Makes the decorated function a flow, which is a durable workflow. Write ``@flow``, or ``@flow(…)`` with
    options.

    The function is called with a ``Run``, whose methods checkpoint its steps, and with the arguments of ``enqueue``.
    An async function gets an ``AsyncRun``. The function gets the methods of ``Job``. The arguments are stored as a
    JSON object, by their names. A flow with a single parameter stores only its value.

    The flow's parallel steps go through the queue ``NAME.steps``, and its notifications through ``NAME.signals``.

    Most options work like those of ``job``. ``max_attempts``, ``backoff``, ``retry_for``, ``retry_rules`` and
    ``timeout`` apply to each step. ``concurrency``, ``processes``, ``max_concurrency``, ``thread_safe``,
    ``dedicated``, ``prefetch``, ``recycle_memory``, ``burst`` and ``steady`` apply separately to the flow's queue and
    to that of its parallel steps. A flow also takes ``group``, ``priority``, ``priorities``, ``missed``,
    ``limit_by``, ``total_limit``, ``total_rate``, ``version``, ``upgrade``, ``max_bytes`` and ``keep_details``.

    A flow refuses ``order_by`` and ``unique_by``, because it is enqueued again whenever it resumes. To start only one
    flow for a key, give it a ``job_id``. Instead of ``once``, use ``Run.once``.

    A flow runs no batches, so it refuses ``batch_size`` and ``batch_seconds``.

    Args:
        queue: A ``Queue`` or a name, by default that of the function. Flows do not share a queue.
        name: The name of the flow and of its queue, instead of ``queue``.
        remote: True declares a stub for a flow of another service, as for ``job``. ``notify_flow`` takes it too. Give
            it the flow's parameters, including the ``Run``.

    Other Parameters:
        formerly: The flow's previous name, or a list of them. The flows that were enqueued under such a name finish
            there, with this function. ``status``, ``result``, ``cancel`` and ``notify_flow`` find them. It cannot be
            combined with a limit or a rate, which would count each name separately.
        max_crashes: A flow or a parallel step fails permanently after it has crashed this many processes. The default
            is 3.
        expires: After this time, a flow that has not begun is discarded. One that has begun does not expire.
        keep_results: For how long the result is kept. The default is 7 days.
        using: The alias of Django's database for ``Run.once``.
        every: A schedule, as for ``job``. Each parameter needs a default, unless the only one takes the ``Tick``.
        limit: How many flows may run at the same time, on all workers together. Flows that wait and parallel steps do
            not count.
        rate: How many flows may start or resume, as in ``"100/m"``. Parallel steps do not count.
        fair_by: A key, such as the customer. The keys take turns, with their flows and with their parallel steps. A
            child flow, a ``Queue`` or a job with options needs its own key, and the worker warns if it has none.
        recycle_events: A worker replaces a process after this many jobs. Each start or resumption of a flow counts as
            one, and so does each parallel step.
        search_by: Up to 10 fields of the arguments' JSON by which finished flows can be found in the history. The
            only parameter of a flow is stored without its name, so search for its value alone.

    Raises:
        DeclarationError: The function cannot be a flow, or an option is invalid.
    """

    api = Api.FLOW

    queue: Queue[Any] | str = ""
    name: str | None = None
    max_attempts: int | UnsetType = UNSET
    backoff: Duration | Sequence[Duration] | UnsetType = UNSET
    max_crashes: int | UnsetType = UNSET
    max_bytes: int | UnsetType = UNSET
    version: int | UnsetType = UNSET
    upgrade: Callable[[Any, int], Any] | UnsetType | None = UNSET
    limit: int | UnsetType | None = UNSET
    rate: str | UnsetType | None = UNSET
    limit_by: str | tuple[str, ...] | Callable[[Any], object] | UnsetType | None = UNSET
    search_by: str | Sequence[str] | UnsetType = UNSET
    keep_details: bool | UnsetType = UNSET
    fair_by: str | tuple[str, ...] | Callable[[Any], object] | UnsetType | None = UNSET
    priorities: bool | UnsetType = UNSET
    order_by: UnsetType = UNSET
    unique_by: UnsetType = UNSET
    total_limit: int | UnsetType | None = UNSET
    total_rate: str | UnsetType | None = UNSET
    expires: Duration | UnsetType | None = UNSET
    retry_for: Duration | UnsetType | None = UNSET
    formerly: str | Sequence[str] | None = None
    remote: bool = False

    def __post_init__(self) -> None:
        self.check_queue(self.queue)

    def __call__[RunType, **P, R](self, target: Callable[Concatenate[RunType, P], R]) -> FlowFunction[RunType, P, R]:
        target = stub_function(target) if self.remote else function_to_declare(target)
        with declaring_function(target):
            try:
                _check(self, target)
                if isinstance(self.queue, Queue):
                    name = self.queue.name
                else:
                    name = self.queue or self.name or target.__name__
                arguments = _arguments(
                    name, target, is_periodic=self.every is not None, has_queue=isinstance(self.queue, Queue)
                )
                specification = self.specify(name)
                define = self._define_stub if self.remote else self._define
                add_methods(define(name, specification, target, arguments))
            except DeclarationError as error:
                refuse_declaration(error)
        return cast(FlowFunction[RunType, P, R], target)

    def _define(
        self, name: str, specification: Specification, target: Callable[..., Any], arguments: FlowArguments
    ) -> JobDefinition:
        queue = self._queue(name, specification, target, arguments)
        job = self._declare(queue, specification, target, arguments, is_former=False)
        for former_name in _former_names(queue, specification):
            self._declare_former(former_name, queue, specification, target, arguments)
        return job

    def _define_stub(
        self, name: str, specification: Specification, target: Callable[..., Any], arguments: FlowArguments
    ) -> JobDefinition:
        refuse_stub(name)
        queue = self._queue(name, stub_specification(f"flow {name!r}", specification), target, arguments)
        register_stub(queue, QueueRole.FLOW)
        register_stub(_queue_of_signals(name), QueueRole.SIGNALS)
        declared_function = DeclaredFunction(target)
        return JobDefinition(declared_function, arguments, queue, has_own_queue=True, is_periodic=False, is_flow=True)

    def _queue(
        self, name: str, specification: Specification, target: Callable[..., Any], arguments: FlowArguments
    ) -> Queue[Any]:
        """Returns the flow's queue, and declares it unless it is given. Raises DeclarationError."""
        read_type = partial(_payload_type, target, arguments)
        options = specification.select(Scope.QUEUE)
        if not options:
            return resolve_queue(self.queue or name, target, read_type)
        if isinstance(self.queue, Queue):
            raise DeclarationError(
                f"flow {name} is given a Queue and also {', '.join(options)}: give these options to one of the two"
            )
        if isinstance(arguments, SingleArgument):
            options = arguments.translate(options)
        return Queue(name, DeclaredPayload(lambda: Codec(read_type()), target), **options)

    def _declare_former(
        self,
        name: str,
        present: Queue[Any],
        specification: Specification,
        target: Callable[..., Any],
        arguments: FlowArguments,
    ) -> None:
        """Declares the flow again under a former name, where its checkpoints are. Only the present name has the
        schedule."""
        queue: Queue[Any] = Queue(name, present.declared_payload, **present.specification.given)
        without_schedule = specification.replace(formerly=None, every=None, missed="latest")
        self._declare(queue, without_schedule, target, arguments, is_former=True)

    def _declare(
        self,
        queue: Queue[Any],
        specification: Specification,
        target: Callable[..., Any],
        arguments: FlowArguments,
        *,
        is_former: bool,
    ) -> JobDefinition:
        name = queue.name
        declared_function = DeclaredFunction(target)
        is_async = _is_async(target)
        # A retry cannot fix these errors. It can fix FlowChanged, because old and new code run during a deploy.
        rules = dict.fromkeys((DeclarationError, StepFailed, WrongPayload), RetryRule(max_attempts=1))
        rules |= specification["retry_rules"] or {}

        def replay(call: Callable[..., Any], run: Any, event: Any) -> Any:
            if may_contain_sets(definition.queue.codec.type):
                event = with_sorted_sets(event)
            args, kwargs = arguments.bind(event)
            return call((run, *args), kwargs)

        def consume(event: Any) -> Any:
            return run_flow(definition, partial(replay, declared_function.call_directly), event)

        async def consume_async(event: Any) -> Any:
            return await run_async_flow(definition, partial(replay, declared_function.call_async), event)

        handler: Any = consume_async if is_async else consume
        name_after(handler, target)
        handler.function = target
        handler.using = self.using
        # A flow applies these two options itself, so the executor must not.
        for_executor = specification.replace(using=None, keep_results=None)
        extensions = ("flows",) if specification["every"] is None else ("periodic_flows", "flows")
        companions = [steps_queue(name), signals_queue(name)]
        for former_name in _former_names(queue, specification):
            companions += [former_name, steps_queue(former_name), signals_queue(former_name)]
        assignment = make_assignment(
            queue,
            handler,
            for_executor.replace(retry_rules=rules),
            DeclaredBy.JOB,
            extensions=("former_names", *extensions) if is_former else extensions,
            companions=tuple(companions),
            role=QueueRole.FLOW,
            option_place=OptionPlace.FLOW,
        )
        is_periodic = self.every is not None and arguments.by_name
        job = JobDefinition(
            declared_function, arguments, assignment.route, has_own_queue=True, is_periodic=is_periodic, is_flow=True
        )
        assignment = structs.replace(assignment, calls=job, preflight=partial(_check_start, job))
        if not is_former:
            claim_former_addresses(assignment)
        register(assignment)
        retention = specification["keep_results"]
        definition = Definition(
            job=job,
            steps=_queue_of_steps(assignment.queue),
            rules=rules,
            using=self.using,
            keep_results=DEFAULT_RETENTION if retention is None else retention,
            timeout=specification["timeout"],
            is_async=is_async,
            arguments=arguments,
        )
        call = declared_function.call_async if is_async else declared_function.call_directly
        handler.definition = definition  # ``flows.rehearsal`` reads these two.
        handler.replay = partial(replay, call)
        _declare_steps(for_executor, definition)
        _declare_signals(specification, name)
        return job


class _FlowDecorator[**P](Protocol):
    @overload
    def __call__[RunType, **Q, R](  # type: ignore[overload-overlap]  # P has a queue first, which is no function
        self, function: Callable[Concatenate[RunType, Q], R], /
    ) -> FlowFunction[RunType, Q, R]: ...
    @overload
    def __call__(self, *given: P.args, **options: P.kwargs) -> DeclareFlow: ...


def _also_without_parentheses[**P](declare: Callable[P, DeclareFlow]) -> _FlowDecorator[P]:
    @wraps(declare, updated=())
    def declaring(*given: Any, **options: Any) -> Any:
        declare_with: Callable[..., DeclareFlow] = declare
        if given and callable(given[0]):  # ``@flow`` without parentheses gets the function itself.
            return declare_with(**options)(*given)
        return declare_with(*given, **options)

    return cast(_FlowDecorator[P], declaring)


flow = _also_without_parentheses(declares(Api.FLOW)(DeclareFlow))


def _check(decorator: DeclareFlow, target: Any) -> None:
    """Raises DeclarationError if the function cannot be a flow with these options."""
    name = getattr(target, "__qualname__", repr(target))
    if not inspect.isfunction(target) or inspect.isasyncgenfunction(target) or inspect.isgeneratorfunction(target):
        raise DeclarationError(f"{name} cannot be a flow: write a function, def {name}(run: Run, …)")
    if decorator.queue and decorator.name is not None:
        raise DeclarationError(f"flow {name} has a queue of its own, whose name it takes: leave out name=")
    queue = decorator.queue
    if isinstance(queue, Queue):
        Specification.parse(Api.FLOW, f"the queue of flow {name}", queue.specification.given)
    if _is_async(target) and not inspect.iscoroutinefunction(inspect.unwrap(target)) and _run_type(target) is Run:
        raise DeclarationError(
            f"flow {name} is a synchronous function with an async decorator, so nothing would await its steps: "
            f"write async def {name}(run: AsyncRun, …), or use a synchronous decorator"
        )
    if not signature(target).parameters:
        raise _takes_no_run(name)


def _former_names(queue: Queue[Any], specification: Specification) -> list[str]:
    """Returns the other names in a flow's ``formerly``. Raises DeclarationError."""
    names = [name for name in dict.fromkeys(specification["formerly"] or ()) if name != queue.name]
    if any("/" in name for name in names):
        raise DeclarationError(f"flow {queue.name}: flows share no queue, so give formerly a name without '/'")
    if names and queue.throttle is not None:
        raise DeclarationError(
            f"flow {queue.name} has a limit or a rate, so it cannot have formerly: flows finish under their old "
            f'name, which would be counted separately. Keep that name with @flow("{names[0]}")'
        )
    return names


def _check_start(job: JobDefinition, payload: object, event: Message) -> None:
    if h.RUNNER not in event.headers:
        job.refuse_unclear_call(event)


def _takes_no_run(name: str) -> DeclarationError:
    return DeclarationError(f"{name} cannot be a flow: its first argument is a Run, def {name}(run: Run, …)")


def _run_type(target: Callable[..., Any]) -> Any:
    try:
        return type_hint(target, next(iter(signature(target).parameters), ""), Run)
    except UNREADABLE:  # ``Run`` is often imported only for type checkers
        return Run


def _is_async(target: Callable[..., Any]) -> bool:
    """Returns whether a flow is async, which a plain decorator below ``@flow`` may hide."""
    if inspect.iscoroutinefunction(target):
        return True
    return inspect.iscoroutinefunction(inspect.unwrap(target)) and _run_type(target) is AsyncRun


def _after_run(target: Callable[..., Any]) -> inspect.Signature:
    return inspect.Signature(list(signature(target).parameters.values())[1:])


def _arguments(name: str, target: Callable[..., Any], *, is_periodic: bool, has_queue: bool) -> FlowArguments:
    after_run = _after_run(target)
    parameters = after_run.parameters.values()
    if len(parameters) > 1:
        return NamedArguments(name, after_run)
    has_default = any(parameter.default is not parameter.empty for parameter in parameters)
    if is_periodic and has_default and not _takes_tick(target):
        # Only a payload of named arguments can leave the argument out, as a schedule must.
        return NamedArguments(name, after_run)
    return SingleArgument(name, after_run, has_queue=has_queue)


def _takes_tick(target: Callable[..., Any]) -> bool:
    """Returns whether a flow's only argument is a schedule's tick. The form of its payload depends on that, so this
    cannot wait. A type that cannot be read yet is one of the application's own."""
    try:
        return accepts_ticks(_type_of_only_argument(target))
    except UnreadableAnnotations:
        return False


def _payload_type(target: Callable[..., Any], arguments: FlowArguments) -> Any:
    """Reads a flow's annotations, and returns the type of its payload. Raises DeclarationError."""
    allowed = (Run, AsyncRun, Any) if _is_async(target) else (Run, Any)
    if _run_type(target) not in allowed:
        raise _takes_no_run(target.__qualname__)
    if isinstance(arguments, NamedArguments):
        return payload_type(f"flow {target.__qualname__}", target, _after_run(target))
    return _type_of_only_argument(target)


def _type_of_only_argument(target: Callable[..., Any]) -> Any:
    try:
        return type_hint(target, next(iter(_after_run(target).parameters), ""))
    except UNREADABLE as error:
        raise unreadable_annotations(f"flow {target.__qualname__}", error) from error


def _queue_of_steps(queue: Queue[Any]) -> Queue[Any]:
    """Declares the queue for the parallel steps of the flow with this queue."""
    limits = {option: value for option, value in queue.specification.given.items() if OPTIONS[option].for_steps}
    if queue.fair_by is not None:
        limits["fair_by"] = lambda step: ""  # each step gets the key of its flow when it is published
    # Each argument is compared by its own annotation.
    payload = DeclaredPayload(partial(Codec, StepPayload, is_read_back=False))
    step_queue: Queue[Any] = Queue(steps_queue(queue.name), payload, **limits)
    step_queue.inherits_tenants = queue.counted_by is not None
    return step_queue


def _declare_steps(specification: Specification, definition: Definition) -> None:
    """Declares the handler for a flow's parallel steps."""
    name = definition.queue.name

    def run_step(event: StepPayload) -> Any:
        attempt = current_attempt()
        if isinstance(event, ParallelCall):
            return step_handler.for_call(definition, attempt, event).run()
        return signals.receive(name, attempt.messages[0], event)

    async def run_async_step(event: StepPayload) -> Any:
        attempt = current_attempt()
        if isinstance(event, ParallelCall):
            step = step_handler.for_call(definition, attempt, event)
            return await step.run_async(event.timeout or definition.timeout)
        return await call_in_thread(partial(signals.receive, name, attempt.messages[0], event))

    for_steps = Specification(specification.select(Scope.HANDLER)).replace(retry_rules=specification["retry_rules"])
    assignment = make_assignment(
        definition.steps,
        run_async_step if definition.is_async else run_step,
        for_steps,
        DeclaredBy.JOB,
        extensions=("flows",),
        role=QueueRole.STEPS,
        option_place=OptionPlace.STEPS,
    )
    register(structs.replace(assignment, preflight=step_handler.preflight))


def _queue_of_signals(name: str) -> Queue[Any]:
    """Declares the queue for the notifications, timeouts and cancellations of the flow with this name."""
    max_bytes = find_queue(name).max_bytes
    # With the field's name, consumers would also order the signals that are published without a key.
    return Queue(signals_queue(name), Signal, order_by=lambda signal: signal.flow, max_bytes=max_bytes)


def _declare_signals(specification: Specification, name: str) -> None:
    """Declares the handler for a flow's signals, and their queue."""
    signal_queue = _queue_of_signals(name)

    def receive_signal(event: Signal) -> None:
        signals.receive(name, current_attempt().messages[0], event)

    for_signals = Specification({"group": specification["group"], "priority": specification["priority"]})
    if specification["concurrency"] is not None:
        for_signals = for_signals.replace(concurrency=min(specification["concurrency"], MAX_SIGNAL_THREADS))
    register(make_assignment(signal_queue, receive_signal, for_signals, DeclaredBy.POSTROOM, role=QueueRole.SIGNALS))
