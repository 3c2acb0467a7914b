"""Steps that are separate events: those of ``Run.each`` and ``Run.all``, jobs with options, child flows, and steps
in the application's queues. This module describes and publishes them, and ``step_handler`` runs them.

Such an event names its step in a header, and its handler's result is stored as an item of the step's checkpoint. The
process that stores the last item wakes the flow.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final
lazy import logging

import msgspec
from msgspec import UNSET, Struct, structs

from postroom.base.wire import headers as h
from postroom.base.wire.codec import TOO_DEEP
from postroom.base.wire.message import Content, Headers, Message
from postroom.base.wire.reply import WrongReply
from postroom.base.wire.step_key import StepKey, item_id
from postroom.base.wire.values import ANY, SortedFrozenSet, SortedSet, ValueType, in_order, shape_of
from postroom.errors import DeclarationError, PublishError, WrongPayload
from postroom.extend import (
    Attempt,
    PublishOptions,
    Queue,
    find_assignment,
    find_queue,
    is_remote,
    names_of_flow,
    nearest_priority,
    new_message,
    send_messages,
)
from postroom.extensions.calls.definition import JobDefinition, definition_of
from postroom.extensions.results.retries import retry_while_unavailable

from . import old_data, pauses
from .definition import Definition, StepOptions
from .exactly_once import check_step
from .fingerprint import Details, StepSource
from .functions import (
    as_json,
    location_of,
    name_of,
    portable_arguments,
    reference,
    result_type,
    result_type_of_handler,
)
from .messages import JobCall, ParallelCall
from .signals import has_flow
from .step_call import StepCall
from .store import FlowStore
from .timeline import MAX_PARTS

MAX_ITEMS: Final = 100_000
_NO_ID: Final = "unpublished"
"""The id of an item's event until ``publish`` gives it one."""

Outgoing = tuple[str, Message]
"""The event of an item, after the name of its queue."""


class ParallelItems(Struct):
    """The items of a parallel step. ``base``, ``identity``, ``functions`` and ``arguments`` are those of its
    ``StepCall``, and ``result_types`` turn the results' JSON and shapes into values.

    ``jobs`` has the items that go to the queue of a job or a flow instead of ``queue``, by their number from 1.
    ``using`` is the flow's database, and ``callers_order`` that of ``Listed``."""

    base: str
    identity: str
    functions: list[Callable[..., Any]]
    arguments: Any
    queue: Queue[Any]
    payloads: list[Any]
    result_types: Sequence[ValueType]
    options: StepOptions
    jobs: dict[int, JobDefinition] = {}
    using: str | None = None
    callers_order: list[int] | None = None

    @property
    def are_flows(self) -> bool:
        name = self.queue.name
        return (is_remote(name) or find_assignment(name) is not None) and has_flow(name)

    @property
    def queue_names(self) -> set[str]:
        """The queues in which the items may run. Before a deploy, a job may have had no options."""
        return {self.queue.name, *(job.route.name for job in self.jobs.values())}

    @property
    def has_transactions(self) -> bool:
        """Whether an item stores its result in the application's database."""
        if isinstance(self.payloads[0], ParallelCall) and self.payloads[0].once:
            return True
        assignments = (find_assignment(queue) for queue in self.queue_names)
        return bool(self.jobs) and any(
            assignment is not None and assignment.options.once for assignment in assignments
        )

    def step_call(self) -> StepCall:
        return StepCall(
            self.base, self.options.name, self.functions, self.arguments, lambda: self.payloads, self.identity
        )

    def source(self, call: StepCall, seed: str) -> StepSource:
        """Returns the description of the step for its checkpoint."""
        children = {item: job.route.name for item, job in self.jobs.items() if job.is_flow}
        job_queues = sorted({job.route.name for job in self.jobs.values() if not job.is_flow})
        if self.identity == "all":
            names = [payload.function.rpartition(":")[2] for payload in self.payloads[:MAX_PARTS]]
            return call.source(Details(seed=seed, calls=names, children_by_item=children, job_queues=job_queues))
        queue = self.queue.name if self.identity == "queue" else ""
        child_queue = self.queue.name if self.are_flows else children.get(1, "")
        return call.source(Details(seed=seed, children=child_queue, queue=queue, job_queues=job_queues))

    def function_of(self, item: int) -> str:
        """Returns the path of the function of an item, which counts from 1. It is empty for a step on a queue."""
        payload = self.payloads[item - 1]
        return payload.function if isinstance(payload, ParallelCall) else ""

    def calls(self) -> list[tuple[str, object]]:
        """Returns the function and the arguments of each item."""
        return [(self.function_of(item), arguments) for item, arguments in enumerate(self.arguments, 1)]

    def events(self, attempt: Attempt) -> list[Outgoing]:
        """Returns the items' events, which inherit the flow's headers, priority and schedule. Those in ``queue`` also
        inherit its tenant. Raises WrongPayload."""
        own_headers = attempt.messages[0].headers
        functions = {location_of(function): function for function in self.functions}
        inherited = dict(attempt.events[0].headers)
        if h.SCHEDULE in own_headers:
            inherited[h.SCHEDULE] = own_headers[h.SCHEDULE]
        priority = h.priority(own_headers)
        pause_headers = pauses.headers_for_item(attempt.queue, attempt.messages[0])
        pause_headers_of_jobs = {
            path: pauses.headers_for_item(attempt.queue, attempt.messages[0], called.route.name)
            for path, function in functions.items()
            if (called := job_in(function)) is not None
        }
        events = []
        for item, payload in enumerate(self.payloads, 1):
            job = self.jobs.get(item)
            if job is not None:
                message = self._message_for_job(job, payload, inherited, priority)
                message.headers.update(pause_headers)
                events.append((job.route.name, message))
                continue
            portable = self._portable(payload, functions)
            message = new_message(self.queue, portable, _NO_ID, priority=priority, headers=inherited)
            message.headers.update(pause_headers_of_jobs.get(self.function_of(item), pause_headers))
            if self.queue.inherits_tenants and h.LIMIT_KEY in own_headers:
                message.headers[h.FAIR_KEY] = own_headers[h.LIMIT_KEY]
            elif h.FAIR_KEY in own_headers:
                message.headers[h.FAIR_KEY] = own_headers[h.FAIR_KEY]
            events.append((self.queue.name, message))
        flow_queue = find_queue(attempt.queue)
        for step_queue in {self.queue, *(job.route.queue for job in self.jobs.values())}:
            _warn_if_unfair(flow_queue, step_queue)
        return events

    def _message_for_job(self, job: JobDefinition, call: ParallelCall, inherited: Headers, priority: int) -> Message:
        content = job.content(tuple(call.args), call.kwargs)
        headers = inherited | content.headers
        if not job.is_flow:
            headers |= self._job_headers(once=call.once)
        options = PublishOptions(priority=nearest_priority(job.route, priority))
        return job.message(Content(content.body, headers), options)

    def _job_headers(self, once: bool) -> Headers:
        call = JobCall(
            once=once,
            using=self.using if once else None,
            max_attempts=self.options.max_attempts,
            backoff=self.options.backoff,
            retry_for=self.options.retry_for,
        )
        headers: Headers = {h.STEP_OPTIONS: msgspec.json.encode(call).decode()}
        if self.options.timeout is not None:
            headers[h.TIMEOUT] = float(self.options.timeout)
        return headers

    def _portable(self, payload: Any, functions: dict[str, Callable[..., Any]]) -> Any:
        if not isinstance(payload, ParallelCall):
            return payload
        arguments: list[Any] = [payload.args, payload.kwargs]
        notes: dict[str, Any] = {}
        if (function := functions.get(payload.function)) is not None:
            try:
                arguments, notes = portable_arguments(function, payload.args, payload.kwargs)
            except WrongReply as error:
                raise WrongPayload(f"an argument of the step {payload.function} is wrong: {error}") from error
        with suppress(WrongReply, WrongPayload):  # the queue's codec says better what is wrong
            args, kwargs = as_json(arguments)
            try:
                shape = (shape_of(arguments) or {}) | notes or UNSET
            except RecursionError:
                raise DeclarationError(f"an argument of the step {payload.function} {TOO_DEEP}") from None
            return ParallelCall(
                payload.function,
                args,
                kwargs,
                once=payload.once,
                shape=shape,
                max_attempts=self.options.max_attempts or UNSET,
                timeout=self.options.timeout or UNSET,
                backoff=UNSET if self.options.backoff is None else self.options.backoff,
                retry_for=self.options.retry_for or UNSET,
            )
        return payload


def _warn_if_unfair(flow_queue: Queue[Any], step_queue: Queue[Any]) -> None:
    """Warns if a flow's tenants take turns, but its steps wait in a queue where they do not."""
    option = _tenant_option(flow_queue)
    if option is None or step_queue.inherits_tenants or _tenant_option(step_queue) is not None:
        return
    warn_once(
        flow_queue.name,
        f"has {option}, which does not apply to its steps in the queue {step_queue.name}. One tenant's backlog there "
        f"delays all other tenants. Pass the tenant to {step_queue.name}, and give it its own fair_by, or limit_by "
        "with a limit",
    )


@lru_cache(1000)
def warn_once(subject: str, finding: str) -> None:
    logging.getLogger("postroom").warning("%s %s", subject, finding)


def _tenant_option(queue: Queue[Any]) -> str | None:
    """Returns the name of the option that makes a queue's tenants take turns, or None if it has none."""
    for option in ("fair_by", "limit_by"):
        if queue.specification[option] is not None:
            return option
    return None


class Listed(Struct, frozen=True):
    """The items of ``Run.each``. If the caller has them in a set without an order, ``values`` are sorted, and
    ``callers_order`` has their positions in the order in which the caller iterates them."""

    values: list[Any]
    callers_order: list[int] | None = None


def listed(items: Iterable[Any]) -> Listed:
    """Reads the items, but only one beyond the limit. A set of integers has the same order in every process."""
    values = list(islice(items, MAX_ITEMS + 1))
    is_plain_set = isinstance(items, set | frozenset) and not isinstance(items, SortedSet | SortedFrozenSet)
    if not is_plain_set or all(type(value) is int for value in values):
        return Listed(values)
    sorted_values = in_order(iter(values))
    positions = {value: position for position, value in enumerate(sorted_values)}
    return Listed(sorted_values, [positions[value] for value in values])


def check_count(count: int) -> None:
    """Raises DeclarationError if a parallel step has too many items."""
    if count > MAX_ITEMS:
        raise DeclarationError(
            f"a parallel step has more than {MAX_ITEMS:,} items, which is the limit: give each item a batch, as with "
            "itertools.batched, or use several steps"
        )


def in_queue(queue: Queue[Any], payloads: list[Any], once: bool, options: StepOptions) -> ParallelItems:
    """Returns a step that publishes these payloads to one of the application's queues."""
    if once:
        raise DeclarationError("once=True is for functions: a queue has its own, in assign_queue")
    if options.sets_retries_or_timeout:
        raise DeclarationError(f"a step on queue {queue.name!r} has the attempts and the time limit of that queue")
    assignment = find_assignment(queue.name)
    value_type = ANY if assignment is None else result_type_of_handler(assignment.target)
    return ParallelItems(
        base=queue.name,
        identity="queue",
        functions=[],
        arguments=payloads,
        queue=queue,
        payloads=payloads,
        result_types=[value_type] * len(payloads),
        options=options,
    )


def of_function(
    definition: Definition,
    function: Callable[..., Any],
    calls: Sequence[partial[Any]],
    once: bool,
    options: StepOptions,
) -> ParallelItems:
    """Returns a step that makes these calls of one function."""
    _check(definition, function, once=once, options=options)
    return _of_calls(definition, *_describe(function, calls), calls, once, options)


def call_of_job(function: Any, args: Sequence[Any], kwargs: dict[str, Any], options: StepOptions) -> StepCall:
    """Returns the description of one call of a job that runs in its own queue."""
    call = partial(function, *args, **kwargs)
    base, identity, arguments = _describe(function, [call])
    return StepCall(base, options.name, [call.func], arguments, list, identity)


def _describe(function: Callable[..., Any], calls: Sequence[partial[Any]]) -> tuple[str, str, Any]:
    """Returns the base, the identity and the arguments of a step that makes these calls of one function."""
    base = getattr(function, "__qualname__", "each")
    identity = f"{location_of(partial(function).func)} each"
    return base, identity, [(call.args, call.keywords) for call in calls]


def of_calls(
    definition: Definition, functions: Sequence[Callable[[], Any]], once: bool, options: StepOptions
) -> ParallelItems:
    """Returns a step that calls each of these functions."""
    for function in functions:
        _check(definition, function, once=once, options=options)
    calls = [partial(function) for function in functions]
    arguments = [(location_of(call.func), call.args, call.keywords) for call in calls]
    return _of_calls(definition, "all", "all", arguments, calls, once=once, options=options)


def job_in(function: object) -> JobDefinition | None:
    """Returns the definition of a step's function if that is a job or a flow, or a ``partial`` of one."""
    return definition_of(function.func if isinstance(function, partial) else function)


def _check(definition: Definition, function: Callable[..., Any], once: bool, options: StepOptions) -> None:
    """Raises DeclarationError if the function cannot be a step of this flow with these options."""
    job = job_in(function)
    if job is not None and job.is_flow and (once or options.sets_retries_or_timeout):
        raise DeclarationError(
            f"{name_of(job.function)} is a flow, which has its own attempts, time limits and transactions: call it "
            "with run.step, and leave out max_attempts, backoff, retry_for and timeout"
        )
    has_own_handler = job is not None and job.has_own_queue
    check_step(function, may_be_async=definition.is_async or has_own_handler, once=once)


def _of_calls(
    definition: Definition,
    base: str,
    identity: str,
    arguments: Any,
    calls: Sequence[partial[Any]],
    once: bool,
    options: StepOptions,
) -> ParallelItems:
    paths: dict[Callable[..., Any], str] = {}
    own_queues: dict[Callable[..., Any], JobDefinition] = {}
    for function in {call.func for call in calls}:
        job = definition_of(function)
        if job is not None and job.has_own_queue:
            paths[function] = location_of(function)
            own_queues[function] = job
        elif path := reference(function):
            paths[function] = path
        else:
            raise DeclarationError(
                f"{name_of(function)} cannot be a step on other machines: give a function at the top of a module"
            )
    payloads = [ParallelCall(paths[call.func], list(call.args), call.keywords, once=once) for call in calls]
    types = [result_type(call.func) for call in calls]
    jobs = {item: own_queues[call.func] for item, call in enumerate(calls, 1) if call.func in own_queues}
    return ParallelItems(
        base=base,
        identity=identity,
        functions=list(paths),
        arguments=arguments,
        queue=definition.steps,
        payloads=payloads,
        result_types=types,
        options=options,
        jobs=jobs,
        using=definition.using,
    )


def publish(
    items: ParallelItems, events: list[Outgoing], step: StepKey, missing: Sequence[int], is_old: bool
) -> None:
    """Publishes the events of the ``missing`` items, numbered from 1, after giving each its id and the header
    ``STEP``. ``is_old``: release 0.2 has begun the flow."""
    dead_children = old_data.dead_children(items.queue.name, step) if is_old and items.are_flows else {}
    by_queue: defaultdict[str, list[Message]] = defaultdict(list)
    for item in missing:
        queue, event = events[item - 1]
        header = structs.replace(step, item=item).header()
        event.id = dead_children.get(header) or item_id(step.seed, item)
        event.headers[h.STEP] = header
        by_queue[queue].append(event)
    for queue, unsent in by_queue.items():
        retry_while_unavailable(partial(_send, queue, unsent))


def to_begun_children(events: list[Outgoing], details: Details) -> list[Outgoing]:
    """Returns the events of a step that is published again. A child flow that has been renamed since the step began
    is addressed by its former name, because it has its checkpoints there."""
    readdressed = []
    for item, (queue, event) in enumerate(events, 1):
        begun_in = details.child_queue(item)
        is_renamed = begun_in not in ("", queue) and begun_in in names_of_flow(queue)
        readdressed.append((begun_in if is_renamed else queue, event))
    return readdressed


def drop_dead_letters(events: list[Outgoing], seed: str, missing: Sequence[int]) -> None:
    """Drops the dead letters of items that are about to be published again. Afterwards it could hit the letter of a
    new failure."""
    by_queue: defaultdict[str, list[str]] = defaultdict(list)
    for item in missing:
        queue, _ = events[item - 1]
        by_queue[queue].append(item_id(seed, item))
    for queue, ids in by_queue.items():
        FlowStore(queue).drop_dead_letters(ids)


def _send(queue: str, unsent: list[Message]) -> None:
    """Publishes the events. If that fails, it leaves those in the list that may not have arrived."""
    try:
        send_messages(queue, unsent, outbox=False)
    except PublishError as error:
        unpublished = set(error.unpublished)
        unsent[:] = [event for event in unsent if event.id in unpublished]
        raise
