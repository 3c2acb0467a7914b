"""The decorator ``@flow``, which declares a flow's worker and its two companion queues."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial, wraps
from typing import Any, Concatenate, Final, ParamSpec, Protocol, TypeVar, Unpack, cast, overload

from msgspec import structs

from postroom.base.policy.retry_rule import RetryRule
from postroom.base.system.annotations import name_after, signature, type_hint
from postroom.base.wire.flow_queues import SIGNALS_SUFFIX, STEPS_SUFFIX
from postroom.errors import DeclarationError, StepFailed, WrongPayload
from postroom.extend import (
    AssignQueue,
    Queue,
    assign_queue,
    current_attempt,
    declares,
    find_queue,
    refuse_declaration,
)

from .enqueuer import Enqueuer, PublishOptions, hint_for_call
from .flows import signals, steps
from .flows.calling import call_in_thread
from .flows.definition import Definition
from .flows.messages import Call, Cancellation, Notification, Signal
from .flows.run import AsyncRun, Run
from .flows.values import may_contain_sets, with_sorted_sets
from .flows.worker import run_async_flow, run_flow
from .observer import Observed, Observer
from .results.results import DEFAULT_RETENTION

MAX_SIGNAL_THREADS: Final = 8

StepPayload = Call | Notification | Cancellation
"""Release 0.2 has sent notifications and cancellations through the queue of steps."""

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
RunType = TypeVar("RunType")
RunType_contra = TypeVar("RunType_contra", contravariant=True)


class FlowFunction(Observed[R_co], Protocol[RunType_contra, P, R_co]):
    """A function that is decorated with ``@flow``. ``P`` is its parameter after the ``Run``, if it has one."""

    queue: Queue[Any]
    __name__: str
    __qualname__: str

    def __call__(self, run: RunType_contra, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    def enqueue_many(self, payloads: Iterable[Any], /) -> list[str]: ...
    async def aenqueue_many(self, payloads: Iterable[Any], /) -> list[str]: ...
    def with_options(self, **options: Unpack[PublishOptions]) -> Enqueuer[P]: ...


class DeclareFlow(AssignQueue, frozen=True):
    """Makes the decorated function a flow, which is a durable workflow. Write ``@flow``, or ``@flow(…)`` with
    options.

    The function is called with a ``Run`` and the payload, or with the ``Run`` alone, whose methods checkpoint its
    steps. An async function gets an ``AsyncRun``. The function gets the methods of ``Job``: ``enqueue(payload)``
    starts a flow, as does any publish to its queue.

    The other options are those of ``assign_queue``, without ``enabled`` and ``is_test_queue``. Except for the
    schedule, they also apply to the queue of the flow's parallel steps, ``NAME.steps``. Notifications go through the
    queue ``NAME.signals``.

    Args:
        queue: A ``Queue`` or a name, by default that of the function.
        timeout: The time limit of each step, in seconds.
        once: True is refused: use ``Run.once`` instead.
        using: The alias of Django's database for ``Run.once``.
        keep_results: The seconds for which the result is kept. The default is 7 days.

    Raises:
        DeclarationError: The function cannot be a flow, or an option is invalid.
    """

    called = "flow"

    queue: Queue[Any] | str = ""

    def __call__(self, target: Callable[Concatenate[RunType, P], R]) -> FlowFunction[RunType, P, R]:
        try:
            payload = _payload_type(self, target)
        except DeclarationError as error:
            refuse_declaration(error)
        else:
            structs.replace(self, queue=self.queue or target.__name__)._declare(target, payload)
        return cast(FlowFunction[RunType, P, R], target)

    def _declare(self, target: Callable[..., Any], payload: Any) -> None:
        name = self.queue.name if isinstance(self.queue, Queue) else self.queue
        is_async = inspect.iscoroutinefunction(target)
        takes_payload = len(signature(target).parameters) > 1
        # A retry cannot fix these errors. It can fix FlowChanged, because old and new code run during a deploy.
        rules = dict.fromkeys((DeclarationError, StepFailed, WrongPayload), RetryRule(max_attempts=1))
        rules |= {} if self.retry_rules is None else self.retry_rules

        @cache
        def definition() -> Definition:
            queues = find_queue(name), find_queue(name + STEPS_SUFFIX)
            kept = DEFAULT_RETENTION if self.keep_results is None else self.keep_results
            return Definition(*queues, rules, self.using, kept, self.timeout, is_async)

        def with_payload(event: Any) -> Callable[[Any], Any]:
            event = with_sorted_sets(event) if may_contain_sets(definition().queue.codec.type) else event
            return (lambda run: target(run, event)) if takes_payload else target

        def consume(event: Any) -> Any:
            return run_flow(definition(), with_payload(event))

        async def consume_async(event: Any) -> Any:
            return await run_async_flow(definition(), with_payload(event))

        worker: Any = consume_async if is_async else consume
        name_after(worker, target)
        worker.__annotations__, worker.function, worker.using = {"event": payload}, target, self.using
        worker.is_job = True
        declaration = structs.replace(self, using=None, retry_rules=rules, keep_results=None)
        declaration._register(worker, extensions=("flows",), companions=(name + STEPS_SUFFIX, name + SIGNALS_SUFFIX))
        _declare_steps(self, name, is_async, definition)
        _declare_signals(self, name)
        Enqueuer(find_queue(name), _Payloads(name, target), {}).attach(target)
        Observer(find_queue(name), target).attach()


class _Decorator(Protocol[P]):
    @overload
    def __call__(  # type: ignore[overload-overlap]  # P has a queue first, which is no function
        self, function: Callable[Concatenate[RunType, Q], R], /
    ) -> FlowFunction[RunType, Q, R]: ...
    @overload
    def __call__(self, *given: P.args, **options: P.kwargs) -> DeclareFlow: ...


def _also_without_parentheses(declare: Callable[P, DeclareFlow]) -> _Decorator[P]:
    @wraps(declare, updated=())
    def declaring(*given: Any, **options: Any) -> Any:
        declare_with: Callable[..., DeclareFlow] = declare
        return declare_with(**options)(*given) if given and callable(given[0]) else declare_with(*given, **options)

    return cast(_Decorator[P], declaring)


flow = _also_without_parentheses(declares("flow")(DeclareFlow))


class _Payloads:
    """Implements ``enqueuer.Payloads`` for a flow, whose only argument is the payload itself."""

    def __init__(self, name: str, function: Callable[..., Any]) -> None:
        self._name = name
        self._signature = inspect.Signature(list(signature(function).parameters.values())[1:])

    def of_call(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        try:
            call = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            takes = "".join(f"one payload ({name})" for name in self._signature.parameters) or "no payload"
            hint = hint_for_call([name for name in kwargs if name not in self._signature.parameters])
            raise WrongPayload(f"flow {self._name!r} takes {takes}: {error}{hint}") from None
        call.apply_defaults()
        return call.args[0] if call.args else None

    def of_item(self, item: Any) -> Any:
        return item


def _payload_type(given: DeclareFlow, target: Any) -> Any:
    """Returns the type of the flow's payload. Raises DeclarationError if the function cannot be a flow."""
    name = getattr(target, "__qualname__", repr(target))
    if not inspect.isfunction(target) or inspect.isasyncgenfunction(target) or inspect.isgeneratorfunction(target):
        raise DeclarationError(f"{name} cannot be a flow: write a function, def {name}(run: Run, payload)")
    parameters = list(signature(target).parameters)
    if not 1 <= len(parameters) <= 2:
        raise DeclarationError(
            f"{name}({', '.join(parameters)}) cannot be a flow, because that is called with a Run and the event's "
            "payload; if you need several values, publish a dataclass"
        )
    if given.once:
        raise DeclarationError(f"flow {name} has once=True: call its steps by run.once instead")
    if isinstance(given.queue, Queue) and (given.queue.order is not None or given.queue.unique):
        raise DeclarationError(
            f"queue {given.queue.name!r} has order_by or unique_by, and the event of a flow comes again and again"
        )
    try:
        first = type_hint(target, parameters[0], Run)
    except NameError:  # ``Run`` is often imported only for type checkers
        first = Run
    allowed = (Run, AsyncRun, Any) if inspect.iscoroutinefunction(target) else (Run, Any)
    if first not in allowed:
        raise DeclarationError(f"{name} cannot be a flow: its first argument is a Run, def {name}(run: Run, payload)")
    try:
        return type_hint(target, parameters[1]) if len(parameters) == 2 else Any
    except NameError as error:
        raise DeclarationError(f"the annotations of flow {name} cannot be read: {error}") from error


def _declare_steps(given: DeclareFlow, name: str, is_async: bool, definition: Callable[[], Definition]) -> None:
    """Declares the queue and the worker for a flow's parallel steps."""
    queue = find_queue(name)
    inherited = ("max_attempts", "backoff", "max_crashes", "max_bytes", "keep_details")
    limits = {option: getattr(queue, option) for option in inherited}

    def run_step(event: StepPayload) -> Any:
        attempt = current_attempt()
        if isinstance(event, Call):
            return steps.run_call(definition(), attempt, event)
        return signals.receive(name, attempt.messages[0], event)

    async def run_async_step(event: StepPayload) -> Any:
        attempt = current_attempt()
        if isinstance(event, Call):
            return await steps.run_call_async(definition(), attempt, event)
        return await call_in_thread(partial(signals.receive, name, attempt.messages[0], event))

    of_steps: Queue[Any] = Queue(name + STEPS_SUFFIX, StepPayload, **limits)
    for_steps = structs.replace(given, queue=of_steps, using=None, keep_results=None, every=None)
    worker: Any = run_async_step if is_async else run_step
    worker.is_job = True
    for_steps._register(worker, extensions=("flows",))


def _declare_signals(given: DeclareFlow, name: str) -> None:
    """Declares the queue and the worker for a flow's notifications, timeouts and cancellations."""
    max_bytes = find_queue(name).max_bytes
    of_signals: Queue[Any] = Queue(name + SIGNALS_SUFFIX, Signal, order_by="flow", max_bytes=max_bytes)

    @assign_queue(of_signals, concurrency=given.concurrency and min(given.concurrency, MAX_SIGNAL_THREADS))
    def receive_signal(event: Signal) -> None:
        signals.receive(name, current_attempt().messages[0], event)
