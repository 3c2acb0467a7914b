"""Starts a queue's handler, composes its extensions, and decodes its events."""

import inspect
import os
import sys
import traceback
from collections.abc import Callable, Container, Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import copy_context
from functools import partial
from threading import Event
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, NoReturn
lazy import asyncio

from postroom.base.masking import job_secrets
from postroom.base.policy.retry_rule import RetryRule, deciding_error
from postroom.base.policy.timeouts import is_caused_by_timeout
from postroom.base.policy.verdict import FailureKind, is_acknowledged
from postroom.base.signals import Republished, Retry
from postroom.base.system import time_of_day
from postroom.base.system.interruption import raise_if_missed
from postroom.base.system.threads import off_the_loop
from postroom.base.text.printable import safe_record
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.event import event_of
from postroom.base.wire.reply import encode_result
from postroom.core.queues.assign import Assignment
from postroom.core.queues.class_attributes import name_instance, warn_about_ignored
from postroom.core.queues.detail_rules import detail_rules_of
from postroom.core.queues.former_names import find_successor
from postroom.core.queues.options import HandlerKind
from postroom.core.runtime.attempt import Attempt, running
from postroom.core.runtime.ending import Cause, Ending, Interest
from postroom.core.runtime.event_context import call_on_ended
from postroom.core.runtime.extension import Extension, Handler
from postroom.core.runtime.extensions import entered
from postroom.core.runtime.handler_loop import current_loop
from postroom.core.runtime.runtime import broker, current, settings
from postroom.errors import PostroomError, StepFailed, Unsupported
lazy from postroom.core.relay.stray_calls import readdressed

from .decoding import check_cost, decode
from .failure import Expired, Uncosted, failure
from .protocol import Failed, Item
from .slot import Slot

_LAZY_TYPES = (CoroutineType, GeneratorType, AsyncGeneratorType)

FORWARD_RETRY_DELAY = 5.0
"""Seconds after which the call of a job that has left its shared queue is forwarded again, if that has failed."""

_CAUSES = {
    FailureKind.DROP: Cause.DROPPED,
    FailureKind.REPUBLISHED: Cause.DROPPED,
    FailureKind.EXPIRED: Cause.EXPIRED,
    FailureKind.CANCELLED: Cause.INTERRUPTED,
}


class _Forwarded(Republished):
    """The event continues in another queue, so it has not ended."""


class QueueRunner:
    """A queue's handler, wrapped in the extensions that apply to it. The attribute ``handler`` is the result: it runs
    an attempt, and is a coroutine function if the handler is async. ``around_delivery`` creates the context managers
    that surround each delivery.

    Each event begins with a copy of ``context``. It has the context variables that imports and the handler's
    ``start`` have set, so what one event sets never reaches the next."""

    def __init__(
        self,
        assignment: Assignment,
        clock: Callable[[], float] | None = None,
        to_sync: Callable[[Any], Any] | None = None,
    ) -> None:
        """Starts the handler. Raises what its start raises, and PostroomError if an extension cannot work. ``clock``
        replaces that of the runtime. ``to_sync`` converts an async handler, which then runs as a synchronous one."""
        self.queue = assignment.queue
        name = assignment.queue.name
        self.name = name
        self.options = assignment.options
        self.kind = assignment.kind
        self._starts_on_loop = self.kind.is_async
        self.clock = clock or current().clock
        self.stopping = Event()
        """Set when the process waits for the running events so that it can exit."""
        self.is_stopping = self.stopping.is_set
        self.assignment = assignment
        self._counts_costs = assignment.queue.specification["cost_rate"] is not None
        self.detail_rules = detail_rules_of(assignment)
        self._instance: Any = None
        consume: Callable[[Any], Any] = assignment.target
        self.context = copy_context()
        if inspect.isclass(assignment.target):
            self._instance = self._set_up(assignment.target)
            name_instance(self._instance, name)
            consume = self._instance.consume_batch if self.kind.is_batch else self._instance.consume
            self._set_up(self._instance.start)
            warn_about_ignored(self._instance, name, self.options)
        self.context.run(job_secrets.expect_jobs)
        if to_sync is not None and self.kind.is_async:
            consume = to_sync(consume)
            self.kind = HandlerKind.BATCH if self.kind.is_batch else HandlerKind.FUNCTION
        self._extensions = current().extensions
        self._wanted = assignment.extensions
        # This is the innermost wrapper: a child that the handler forks must not end the transaction around it.
        if self.kind.is_async:
            self._inner = _in_this_process_async(consume)
        else:
            self._inner = _in_this_process(consume)
        self.policy = self._extensions.policy(name, self._wanted)
        self._version = -1
        try:
            for extension in reversed(self._select(Extension.wrap)):
                if extension not in self._extensions.select(Extension.wrap):  # It applies only to this queue.
                    self._inner = extension.wrap(name, self._inner)
            self.compose()
        except BaseException:
            self.stop()
            raise
        self.maintenance = [partial(extension.maintain, name) for extension in self._select(Extension.maintain)]
        """The functions to call about once a second, on a thread that runs no handler."""

    def compose(self) -> None:
        """Rebuilds ``handler`` and ``around_delivery`` if the extensions have changed since the last call. Call it
        before each delivery, because a handler may register middleware, or import Sentry's SDK, while it runs."""
        version = self._extensions.version()
        if version == self._version:
            return
        handler = self._inner
        for extension in reversed(self._extensions.select(Extension.wrap)):
            handler = extension.wrap(self.name, handler)
        surrounding = self._select(Extension.around_delivery)
        self.around_delivery = [partial(extension.around_delivery, self.name) for extension in surrounding]
        self.has_database = current().database is not None
        self._admitting = self._select(Extension.admit)
        self.context_loaders = self._select(Extension.load_context)
        self.around_context = [extension.around_context for extension in self._select(Extension.around_context)]
        self.handler = handler
        # The version is set last, because another thread that sees it relies on all of the above.
        self._version = version

    def run(self, item: Item, slot: Slot) -> bytes | None:
        """Consumes one event. Returns the reply if it is a request. Raises what ``open`` and the handler raise."""
        if self.context_loaders:
            self.load_context(item)
        payload = self.open(item)
        events = (event_of(self.name, item),)
        attempt = Attempt(self.name, (item,), events, payload, self.clock, slot.restart, self.is_stopping)
        attempt.may_be_paused = slot.may_be_paused
        attempt.offer_slot = slot.offer
        running.set(attempt)
        returned = self.handler(attempt)
        if h.awaits_result(item.headers):
            return self.deliver_result(attempt, returned)
        return None

    def call(self, attempt: Attempt) -> Any:
        """Makes ``attempt`` the running one of the current context, and returns what the handler returns for it."""
        running.set(attempt)
        return self.handler(attempt)

    def deliver_result(self, attempt: Attempt, returned: Any) -> bytes | None:
        """Passes the handler's result to the extensions' ``on_result``. Returns it as JSON if the event is a request,
        and otherwise None. Does nothing if the attempt has deferred its result."""
        if attempt.result_deferred:
            return None
        headers = attempt.messages[0].headers
        for extension in self._select(Extension.on_result, headers):
            extension.on_result(attempt, returned)
        return encode_result(returned) if h.REPLY_TO in headers else None

    async def deliver_result_async(self, attempt: Attempt, returned: Any) -> bytes | None:
        """Does what ``deliver_result`` does, without blocking the event loop."""
        if attempt.result_deferred:
            return None
        headers = attempt.messages[0].headers
        for extension in self._select(Extension.on_result, headers):
            await extension.on_result_async(attempt, returned)
        if h.REPLY_TO in headers:
            return await asyncio.to_thread(encode_result, returned)
        return None

    def failed(self, item: Item, error: BaseException, seconds: float) -> Failed:
        """Returns the outcome of an event that has raised ``error``, with the retry options of its rule or
        attempt. Passes it to the extensions first."""
        if isinstance(error, Uncosted):
            info = ErrorInfo("", str(error))
            places = [item.place]
            return Failed(
                FailureKind.UNCOSTED, info, "", 0.0, seconds, queue=self.name, places=places, cost=error.cost
            )
        attempt = running.get()
        if attempt is not None and attempt.messages[0] is not item:
            attempt = None  # The running attempt is that of another event.
        rules = self.retry_rules(item)
        checkpointed = attempt is not None and bool(attempt.checkpointed)
        failed = failure(self.name, item.place, error, seconds, rules, checkpointed=checkpointed)
        if failed.kind is FailureKind.FAILED and self.policy.buries_failed_batches:
            failed.max_attempts = 1
        if failed.kind is FailureKind.FAILED and self.kind.is_async:
            failed.is_excusable = _is_excusable(error, attempt)
        if attempt is not None:
            failed.steps = attempt.steps
            cause = deciding_error(error, rules)
            if failed.steps is not None and failed.step and isinstance(cause, StepFailed):
                failed.steps.error_type = cause.error
            if failed.kind is FailureKind.FAILED:
                failed.add_defaults(attempt.retry_overrides)
            self._close_output(attempt, item, failed)
        try:
            for extension in self._select(Extension.on_failure, item.headers):
                extension.on_failure(self.name, item, error, failed)
            if not isinstance(error, _Forwarded):
                self._report_if_ended(item, failed)
        except Retry as retry:
            return failure(self.name, item.place, retry, seconds, {}, checkpointed=failed.checkpointed)
        return failed

    def retry_rules(self, item: Item) -> Mapping[type[Exception], RetryRule]:
        return self.assignment.for_event(item.headers).retry_rules

    def _close_output(self, attempt: Attempt, item: Item, failed: Failed) -> None:
        attempt.has_failed = True
        if attempt.output is None:
            return
        plan = self.assignment.for_event(item.headers).route.retry_plan.with_rule(failed.rule)
        is_exhausted = failed.kind is FailureKind.FAILED and plan.is_last_attempt(item.headers)
        is_last = is_exhausted or failed.kind is FailureKind.BURY or is_acknowledged(item, failed, time_of_day.now())
        is_cancelled = failed.kind is FailureKind.CANCELLED
        with suppress(TimeoutError):
            off_the_loop(partial(attempt.output.close, is_retried=not is_last, is_cancelled=is_cancelled))

    def _report_if_ended(self, item: Item, failed: Failed) -> None:
        """Calls the extensions' ``on_ended`` if the consumer will neither retry nor bury the event."""
        cause = _CAUSES.get(failed.kind, Cause.ANSWERED)
        if not is_acknowledged(item, failed, time_of_day.now()):
            return
        for extension in self._extensions.interested(self.name, (Interest.ALL,), self._wanted, item.headers):
            ending = Ending(broker(), self.name, item, cause, failed.error, failed.steps)
            off_the_loop(partial(call_on_ended, extension, ending))

    def load_context(self, item: Item) -> None:
        """Loads the context of an event, or of the batch that begins with it. Raises what an extension raises."""
        for extension in self.context_loaders:
            extension.load_context(self.name, item)

    async def load_context_async(self, item: Item) -> None:
        """Does what ``load_context`` does, without blocking the event loop."""
        for extension in self.context_loaders:
            await extension.load_context_async(self.name, item)

    def may_block(self, item: Item) -> bool:
        """Returns whether ``open`` may wait for a database, because a header of the event calls for an extension."""
        return bool(item.headers) and not self._extensions.headers.isdisjoint(item.headers)

    def open(self, item: Item) -> Any:
        """Checks that the event may run, and returns its decoded payload. Raises Expired, Unsupported, Undecodable,
        Uncosted, and whatever an extension's ``admit`` or the application's own decoding raises."""
        headers = item.headers
        admitting = self._admitting
        if not h.are_usual(headers):
            self._check(item)
            if not self._extensions.headers.isdisjoint(headers):
                admitting = self._select(Extension.admit, headers)
        for extension in admitting:
            extension.admit(self.name, item)
        payload = decode(self.assignment, item, self.around_context)
        if self._counts_costs:
            check_cost(self.assignment, headers, payload)
        return payload

    async def open_async(self, item: Item) -> Any:
        """Does what ``open`` does, without blocking the event loop, for an event for which it ``may_block``."""
        if not self.policy.decodes_on_loop:
            job_secrets.share_with_copies()
            return await asyncio.to_thread(self.open, item)
        self._check(item)
        for extension in self._select(Extension.admit, item.headers):
            await extension.admit_async(self.name, item)
        payload = decode(self.assignment, item, self.around_context)
        if self._counts_costs:
            check_cost(self.assignment, item.headers, payload)
        return payload

    def _select(self, hook: Callable[..., Any], headers: Container[str | None] = ()) -> list[Extension]:
        return self._extensions.select(hook, self._wanted, headers)

    def _check(self, item: Item) -> None:
        headers = item.headers
        if self.assignment.jobs and self.assignment.job_named(h.name_of(headers)) is None:
            self._forward_if_moved(item)
        deadline = h.moment(headers, h.DEADLINE)
        if h.LIFETIME in headers and (lifetime := h.moment(headers, h.LIFETIME)):
            deadline = item.published + lifetime
        if deadline is not None:
            seconds_late = self.clock() - deadline
            if seconds_late >= 0 and not self._has_begun(item):
                if h.REPLY_TO in headers:
                    raise Expired(f"nobody has waited for its reply for {seconds_late:.1f} s")
                raise Expired(f"it expired {seconds_late:.1f} s ago")
        if h.awaits_result(headers) and self.kind.is_batch:
            raise Unsupported(
                f"queue {self.name!r} has a batch handler, which returns no results for requests or steps; "
                "publish to it instead"
            )

    def _forward_if_moved(self, item: Item) -> None:
        """Forwards the call of a job that has left this shared queue, and then raises Republished."""
        successor = find_successor(self.name, item.headers)
        if successor is None:
            return
        target = successor.route.name
        call = readdressed(self.name, item, successor)
        try:
            off_the_loop(partial(broker().publish, target, [call], 0, settings().publish_timeout))
        except (PostroomError, TimeoutError) as error:
            raise Retry(f"it cannot be forwarded to {target}: {error}", after=FORWARD_RETRY_DELAY) from error
        raise _Forwarded(f"it was forwarded to {target}")

    def _has_begun(self, item: Item) -> bool:
        return any(extension.has_begun(self.name, item) for extension in self._select(Extension.has_begun))

    def stop(self) -> None:
        if self._instance is not None:
            self._set_up(self._instance.stop)

    def _set_up(self, method: Callable[[], Any]) -> Any:
        """Calls the constructor, ``start`` or ``stop`` of a handler class inside ``around_start``, and returns the
        result. For an async handler, the call runs on the event loop."""

        def call() -> Any:
            with around_start():
                return method()

        async def call_on_loop() -> Any:
            with around_start():
                returned = method()
                if inspect.isawaitable(returned):
                    return await returned
                return returned

        if self._starts_on_loop:
            return current_loop.get().call(call_on_loop, self.context)
        return self.context.run(call)


def _is_excusable(error: BaseException, attempt: Attempt | None) -> bool:
    if attempt is None:
        return is_caused_by_timeout(error, interruption=None)
    return not attempt.is_timeout_counted and is_caused_by_timeout(error, attempt.interruption())


def around_start() -> AbstractContextManager[object]:
    """Enters the extensions' ``around_start``, and returns a context manager that exits them. It surrounds the start
    and the stop of a handler class or a lifespan."""
    extensions = current().extensions.select(Extension.around_start)
    return entered([extension.around_start for extension in extensions])


_forks = 0
"""How many forks lie between this process and the one that imported this module. Reading it is quicker than asking
for the pid."""


def _forked() -> None:
    global _forks
    _forks += 1


os.register_at_fork(after_in_child=_forked)


def _in_this_process(function: Callable[[Any], Any]) -> Handler:
    """Returns a ``Handler`` that calls the function with the attempt's payload, and refuses a coroutine or generator
    as its result. If the function forks and the child returns or raises, the child exits as a script would, because
    transactions, connections and the event belong to its parent."""
    forks = _forks

    def consume(attempt: Attempt) -> Any:
        try:
            returned = function(attempt.payload)
        finally:
            if _forks != forks:
                _end(sys.exception())
        raise_if_missed()
        if returned is not None:
            _refuse_what_never_ran(returned)
        return returned

    return consume


def _in_this_process_async(function: Callable[[Any], Any]) -> Handler:
    forks = _forks

    async def consume(attempt: Attempt) -> Any:
        try:
            returned = await function(attempt.payload)
        finally:
            if _forks != forks:
                _end(sys.exception())
        if isinstance(returned, _LAZY_TYPES):  # A task is awaitable too, but it runs by itself.
            _refuse_what_never_ran(returned)
        return returned

    return consume


def _end(error: BaseException | None) -> NoReturn:
    status = 1
    try:
        if error is None:
            status = 0
        elif not isinstance(error, SystemExit):
            print(safe_record(job_secrets.masked("".join(traceback.format_exception(error)))), file=sys.stderr)
        elif error.code is None or isinstance(error.code, int):
            status = error.code or 0
        else:
            print(safe_record(job_secrets.masked(str(error.code))), file=sys.stderr)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(status & 0xFF)


def _refuse_what_never_ran(returned: Any) -> None:
    """Raises TypeError if the handler returned a coroutine or a generator, as an async function behind a decorator
    does. It has not run, and its event would be lost."""
    if inspect.isawaitable(returned) or inspect.isgenerator(returned) or inspect.isasyncgen(returned):
        kind = "coroutine" if inspect.iscoroutine(returned) else type(returned).__name__
        close = getattr(returned, "close", None)
        if close is not None:
            close()
        raise TypeError(
            f"the job returned a {kind}, so it has not run: a decorator must await async code, and iterate over "
            "a generator"
        )
