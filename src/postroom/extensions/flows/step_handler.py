"""Runs a step that is an event of its own, and stores its result for the flow.

The event is either in the flow's queue of parallel steps, or in the queue of a job that the flow has called.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from msgspec import Struct

from postroom.base.databases.results_thread import ResultsThread
from postroom.base.policy.retry_rule import RetryRule
from postroom.base.signals import NeedsNewerCode
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.step_key import reported_name, step_key_in
from postroom.base.wire.steps import StepFailure, StepReport
from postroom.base.wire.values import ANY, UncheckedType
from postroom.errors import BrokerError, DeclarationError
from postroom.extend import Attempt, MissingFunction, Route, broker, current, current_attempt
from postroom.extensions.calls.arguments import Arguments
from postroom.extensions.results.item_rows import ItemRows
from postroom.extensions.results.states import StepState

from . import lost_result, old_data
from .application_time import ApplicationTime
from .corrections import note_used_key
from .definition import Definition
from .exactly_once import Encoded, in_async_transaction, in_transaction, result_despite_failure
from .failure import FAILURES, FinalFailure, check_attempts, failure_of, failure_of_burial, is_last
from .functions import function_at, is_async, location_of, result_type, result_type_of_handler, typed
from .messages import JobCall, ParallelCall
from .renamed_jobs import present_location
from .step_context import call_function, call_in_thread, call_step, idempotent, unless_cut_short
from .store import FlowStore

Prepared = tuple[Callable[..., Any], "partial[Any]"]
"""The function of a step, and its call."""


class EncodedResult(Struct, frozen=True):
    """A step's result, which is already encoded."""

    body: bytes
    shape: str


class StepHandler(Struct):
    """One attempt of a step. ``route`` has its default attempts and the limit on its result. ``path`` names its
    function, ``prepare`` finds it, and ``retries`` are those of ``Run.options``."""

    attempt: Attempt
    route: Route[Any]
    rules: Mapping[type[Exception], RetryRule]
    path: str
    prepare: Callable[[], Prepared]
    once: bool
    using: str | None
    retries: RetryRule
    uses_key: bool = False

    @property
    def event(self) -> Message:
        return self.attempt.messages[0]

    def run(self) -> EncodedResult | FinalFailure:
        """Returns the step's result, or its failure after its last attempt. After an earlier attempt the exception is
        raised, so that the event is retried."""
        application_time = ApplicationTime()
        try:
            self._begin()
            function, act = self.prepare()
            with idempotent(self._use_key):
                if is_async(act.func):  # the flow has been async, and a deploy has changed that
                    raise DeclarationError(f"{self.path} is async, so it can only be a step of an async flow")
                call = partial(unless_cut_short, act)
                if self.once:
                    return EncodedResult(*self._in_transaction(function, call))
                return EncodedResult(*self._store(function, call()))
        except FAILURES as error:
            return self._failed(error)
        finally:
            application_time.stop(self.attempt.steps)

    async def run_async(self, limit: float | None = None) -> EncodedResult | FinalFailure:
        """Does what ``run`` does, for an async handler. ``limit`` is a time limit that the executor does not know."""
        application_time = ApplicationTime()
        try:
            self._begin()
            function, act = self.prepare()

            async def call() -> Encoded:
                if self.once:
                    return await in_async_transaction(partial(self._in_transaction, function), act)
                return self._store(function, await call_function(act))

            return EncodedResult(*await call_step(self.attempt, call, self._use_key, limit))
        except FAILURES as error:
            if self.once or self.uses_key:
                return await call_in_thread(partial(self._failed, error))
            return self._failed(error)
        finally:
            application_time.stop(self.attempt.steps)

    def _use_key(self) -> str:
        self.uses_key = True
        return self.event.id

    def _begin(self) -> None:
        key = step_key_in(self.event)
        self.attempt.steps = StepReport(reported_name(key.step, self.path))
        self.attempt.step_retries = self.retries
        self.uses_key = h.has_just_crashed(self.event.headers)  # That attempt could not say whether it has.
        check_attempts(self.attempt, self.retries)
        self.attempt.events[0].progress(text=f"{key.flow}: {key.step} {key.item} of {key.count}")

    def _store(self, function: Callable[..., Any], value: Any) -> Encoded:
        return lost_result.store(
            self.path.rpartition(":")[2], result_type(function), value, self.route.queue.max_bytes
        )

    def _in_transaction(self, function: Callable[..., Any], act: Callable[[], Any]) -> Encoded:
        key = step_key_in(self.event)
        return in_transaction(
            self.using, key, self._unique(), lambda: self._store(function, act()), is_old=not key.seed
        )

    def _unique(self) -> str:
        key = step_key_in(self.event)
        return self.event.id if key.seed else f"{key.step} {key.item}"

    def _failed(self, error: BaseException) -> EncodedResult | FinalFailure:
        if self.uses_key:
            note_used_key(self.event)
        plan = self.route.retry_plan.with_rule(self.retries)
        is_last_attempt = is_last(error, self.rules, plan, self.event.headers)
        if not is_last_attempt or self.attempt.is_excused(error) or not current().workers.stores_failures_of_steps:
            self.attempt.failed_step_retries = self.retries
            raise error
        if self.once and (result := result_despite_failure(self.using, step_key_in(self.event), self._unique())):
            return EncodedResult(*result)
        if h.EXHAUSTED in self.event.headers:
            return failure_of_burial(self.event.headers)
        return failure_of(error)


def for_call(definition: Definition, attempt: Attempt, call: ParallelCall) -> StepHandler:
    """Returns the handler for an event of the flow's queue of parallel steps."""

    def prepare() -> Prepared:
        if call.timeout:
            attempt.restart_time_limit(call.timeout)
        return _prepared(call)

    return StepHandler(
        attempt,
        definition.steps,
        definition.rules,
        call.function,
        prepare,
        once=call.once,
        using=definition.using,
        retries=call.retries,
    )


def _prepared(call: ParallelCall) -> Prepared:
    function = function_at(present_location(call.function))
    bound = typed(function, call.args, call.kwargs, call.shape)
    return function, partial(function, *bound.args, **bound.kwargs)


def preflight(payload: object, event: Message) -> None:
    """Finds the function of a parallel step, and converts its arguments, as ``Assignment.preflight`` asks."""
    if isinstance(payload, ParallelCall):
        try:
            _prepared(payload)
        except NeedsNewerCode as error:
            raise MissingFunction(payload.function) from error


def for_job(
    function: Callable[..., Any], call: Callable[..., Any], arguments: Arguments, payload: Any
) -> StepHandler:
    """Returns the handler for the current event, in which a flow calls the job ``function``. ``call`` runs its
    decorators."""
    attempt = current_attempt()
    event = attempt.messages[0]
    job = current().registry.assignments[attempt.queue].for_event(event.headers)
    options = msgspec.json.decode(h.text(event.headers, h.STEP_OPTIONS), type=JobCall)

    def prepare() -> Prepared:
        restored = old_data.with_shapes_restored(function, payload, event.body)
        args, keywords = arguments.as_called(restored, event.headers)
        return function, partial(call, args, keywords)

    return StepHandler(
        attempt,
        job.route,
        job.retry_rules,
        location_of(function),
        prepare,
        once=job.options.once or options.once,
        using=job.options.using if job.options.once else options.using,
        retries=options.retries,
    )


def store_result(attempt: Attempt, value: Any, max_bytes: int) -> None:
    """Stores the result of a step's event. A ``FinalFailure`` fails the step."""
    if isinstance(value, FinalFailure):
        attempt.void_output()
    else:
        current().before_checkpoint(h.checkpoint_of(attempt.messages[0].headers))
    attempt.flush_output()
    key = step_key_in(attempt.messages[0])
    store = FlowStore(key.queue, epoch=attempt.messages[0].epoch)
    if isinstance(value, FinalFailure):
        store.fail_item(key, value)
        report = attempt.steps = attempt.steps or StepReport(reported_name(key.step))
        report.caught.append(StepFailure(report.step, value.info, value.traceback))
    elif isinstance(value, EncodedResult):
        store.store_item(key, StepState.DONE, value.shape, value.body)
    else:  # The handler of another queue returns plain JSON, which gets the attributes of its annotated classes.
        value_type = result_type_of_handler(current().registry.assignments[attempt.queue].target)
        stored = (value_type if isinstance(value_type, UncheckedType) else ANY).store(value, max_bytes)
        store.store_item(key, StepState.DONE, *lost_result.checkpoint_of(stored))


# The usual cases of an async handler, which are much faster without a thread. Where these return False, the caller
# falls back to the blocking functions, which handle every case.


async def is_surely_awaited(event: Message) -> bool:
    """Returns True if the broker's own table says that the flow needs the item of this event."""
    key = step_key_in(event)
    table = broker().results
    with suppress(BrokerError):
        return bool(key.seed) and isinstance(table, ResultsThread) and await ItemRows(key).is_awaited_async(table)
    return False


async def try_store_result(attempt: Attempt, value: Any) -> bool:
    """Does what ``store_result`` does for a function that has returned, and returns whether that has succeeded."""
    if attempt.has_unflushed_output or not isinstance(value, EncodedResult):
        return False
    table = broker().results
    if not isinstance(table, ResultsThread):
        return False
    key = step_key_in(attempt.messages[0])
    table = table.fenced(attempt.messages[0].epoch)
    try:
        _, may_be_complete = await ItemRows(key).add_async(table, StepState.DONE, value.shape, value.body)
    except BrokerError:
        return False
    if may_be_complete:
        await call_in_thread(partial(FlowStore(key.queue).wake_if_ready, key.flow))
    return True
