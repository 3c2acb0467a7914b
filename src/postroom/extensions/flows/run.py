"""``Run``, the first argument of a flow's function. Its methods run steps and checkpoint their results."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial, wraps
from typing import Any, Concatenate, Final, Literal, NoReturn, ParamSpec, TypeVar, overload

import msgspec
from msgspec import structs

from postroom.errors import DeclarationError, FlowChanged, StepFailed
from postroom.extensions.results.results import MAX_RETENTION, Results, Row
from postroom.extensions.results.retrying import retry_while_unavailable
from postroom.extensions.results.states import ENDED, FlowState, StepState
from postroom.publish.publish import MAX_DELAY
from postroom.queues.queue import Queue
from postroom.queues.retry_rule import RetryRule, rule_for
from postroom.queues.signals import Bury, Drop, Retry, Signal
from postroom.runtime.attempt import current_attempt, current_event
from postroom.runtime.runtime import broker, current
from postroom.wire import headers as h
from postroom.wire.codec import Codec
from postroom.wire.message import Message
from postroom.wire.reply import WrongReply, encoded

from . import steps
from .exactly_once import forget, in_transaction
from .failure import FAILURES, Failure, failure_of
from .functions import ANY, check, digest, exists, reference, result_type
from .step_key import StepKey
from .waiting import Waiting, notification_step, wake

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")

STALL_TIMEOUT: Final = 7200.0
"""Seconds without a finished step after which another event may take over a flow. No retry waits for over an hour."""
STALL_CHECK_INTERVAL: Final = 600.0
"""Seconds after which a duplicate event checks again whether its flow has stalled."""

PRECISION: Final = 0.05
"""Seconds by which a sleep may end early."""


class LeaveFunction(BaseException):
    """Unwinds a flow's function, past its ``except Exception``. ``error`` is the exception or signal that the attempt
    ends with. If it is None, the event is acknowledged and another event resumes the flow."""

    def __init__(self, error: BaseException | None) -> None:
        super().__init__()
        self.error = error


def leaving(method: Callable[Concatenate["Run", P], T]) -> Callable[Concatenate["Run", P], T]:
    """Decorates a method of ``Run`` so that a signal, such as ``Retry``, unwinds the flow's function. If the function
    catches ``LeaveFunction``, every further method of the run raises it again."""

    @wraps(method)
    def call(run: "Run", /, *args: P.args, **kwargs: P.kwargs) -> T:
        if run._leave is not None:
            raise run._leave
        try:
            if _open_transactions() > run._outside:
                raise LeaveFunction(
                    DeclarationError(
                        f"flow {run._queue.name!r} has called a step inside atomic(). When it waits or fails, that "
                        "is rolled back, and the step would not run again. Put the transaction into the step, or "
                        "call that by run.once"
                    )
                )
            return method(run, *args, **kwargs)
        except Signal as signal:
            run._leave = LeaveFunction(signal)
            raise run._leave from signal
        except LeaveFunction as leave:
            run._leave = leave
            raise

    return call


def _open_transactions() -> int:
    database = current().database
    return 0 if database is None else database.open_transactions()


class Run:
    """One run of a flow's function. ``id`` is the id of its event, which ``notify_flow`` takes.

    The function is replayed from the top after each interruption, failure and wait. A step that has finished does not
    run again, but returns its checkpoint at once. All other code runs every time. So side effects, and anything that
    can change, such as the time or a query, belong in a step.
    """

    def __init__(
        self,
        queue: Queue[Any],
        of_steps: Queue[Any],
        rules: Mapping[type[Exception], RetryRule],
        using: str | None,
        results: Results,
        kept: float,
    ) -> None:
        self._queue = queue
        self._of_steps = of_steps
        self._rules = rules
        self._using = using
        self._results = results
        self._kept = kept
        self._attempt = current_attempt()
        (self._event,) = self._attempt.messages
        self._runner = h.text(self._event.headers, h.RUNNER) or f"@{self._event.published!r}"
        """Identifies the event across redeliveries and retries. Of two duplicates, only one runs the flow."""
        self.id: str = self._event.id
        self._called: Counter[str] = Counter()
        self._notified: Counter[str] = Counter()
        """How many notifications of each name this run has taken."""
        self._leave: LeaveFunction | None = None
        self._outside = _open_transactions()
        """Transactions that were open before the flow began: those of a test."""
        self._transactions = False
        self._rows: dict[tuple[str, int], Row] = {}
        """The checkpoints of earlier runs, by step and item."""
        self._uncalled: dict[str, str] = {}
        """The checkpointed steps that this run has not called yet, with the import paths of their functions."""

    # What flows call

    @overload
    def step(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def step(self, function: Queue[R], payload: R, /) -> Any: ...
    def step(self, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Calls the function and checkpoints its result, which must be JSON of the annotated type.

        Given a ``Queue`` and a payload, it publishes an event there, waits for its worker, and returns the worker's
        result.

        Raises StepFailed if the step has used up ``max_attempts``, or has raised ``Bury``.
        """
        if isinstance(function, Queue):
            return self.each(function, args)[0]
        return self._inline(function, args, kwargs, once=False)

    def once(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs a step in a transaction of Django's database that also stores the checkpoint. So the function's writes
        to that database, and its publishes, take effect exactly once, even if the process is killed."""
        result: T = self._inline(function, args, kwargs, once=True)
        return result

    @overload
    def each(
        self,
        function: Callable[[T], R] | Queue[T],
        items: Iterable[T],
        /,
        *,
        once: bool = ...,
        return_exceptions: Literal[False] = ...,
    ) -> list[R]: ...
    @overload
    def each(
        self,
        function: Callable[[T], R] | Queue[T],
        items: Iterable[T],
        /,
        *,
        once: bool = ...,
        return_exceptions: Literal[True],
    ) -> list[R | StepFailed]: ...
    def each(
        self, function: Any, items: Iterable[Any], /, *, once: bool = False, return_exceptions: bool = False
    ) -> list[Any]:
        """Calls the function with each item in parallel, as separate events, and returns the results in the order of
        the items. Given a ``Queue``, it publishes the items there.

        With ``once``, each call runs as in ``Run.once``. If a call has failed for good, StepFailed is raised when all
        have ended. With ``return_exceptions``, the list has a StepFailed in place of each missing result instead.
        """
        items = list(items)
        if isinstance(function, Queue):
            if once:
                raise DeclarationError("once=True is for functions: a queue has its own, in assign_queue")
            return self._run_as_events(function.name, function, items, [ANY] * len(items), return_exceptions)
        check(function)
        calls = [partial(function, item) for item in items]
        return self._parallel(getattr(function, "__qualname__", "each"), calls, once, return_exceptions)

    def all(self, *calls: Callable[[], Any], once: bool = False, return_exceptions: bool = False) -> list[Any]:
        """Calls different functions in parallel, like ``each``: ``run.all(partial(resize, a), partial(scan, a))``."""
        for call in calls:
            check(call)
        return self._parallel("all", [partial(call) for call in calls], once, return_exceptions)

    @leaving
    def sleep(self, /, seconds: "float | timedelta" = 0, **parts: float) -> None:
        """Suspends the flow, as in ``run.sleep(days=1)``. Takes seconds, a ``timedelta`` or its keyword arguments, up
        to a year. The flow's event is delayed meanwhile, so it occupies no worker."""
        pause = self._seconds(timedelta(seconds=seconds, **parts) if parts else seconds)  # type: ignore[arg-type]
        step = self._next_name("sleep")
        until = self._end_of_pause(step, pause)
        if until > self._attempt.clock() + PRECISION:
            self._set_own(FlowState.SLEEPING, msgspec.json.encode(until))
        self._pause(step, pause)

    @leaving
    def wait_for(self, name: str, timeout: "float | timedelta | None" = None) -> Any:
        """Suspends the flow until ``notify_flow(…, name, value)`` is called, and returns the value. Notifications may
        arrive earlier, and those of one name are returned in order.

        Raises TimeoutError after ``timeout``, which is seconds or a timedelta, up to a year.
        """
        timer = self._next_name(f"wait_for {name}")
        step, item = notification_step(name), self._notified[name] + 1
        pause = None if timeout is None else self._seconds(timeout)
        timed = self._rows.get((timer, 0))
        in_time = timed is None or timed.state != StepState.FAILED
        if in_time and (step, item) not in self._rows:
            if timed is None or pause is None or self._end_of_pause(timer, pause) > self._attempt.clock() + PRECISION:
                self._wait(step, lambda: self._results.one(self.id, step, item) is not None, timer, pause)
            self._checkpoint(timer, StepState.FAILED, "", timed.body)
            in_time = False
        if not in_time:  # a late notification is left for the next wait
            raise TimeoutError(f"nobody has notified flow {self._queue.name!r} {self.id} of {name!r} in time")
        self._notified[name] += 1
        if timed is not None and timed.state == StepState.STARTED:
            self._results.finish(self.id, timer, 0, StepState.DONE, "", b"null")
            if (its := broker()).sees_inside:  # otherwise the timeout's event arrives and is ignored
                retry_while_unavailable(lambda: its.cancel(self._queue.name, self.id, running=False))
        return msgspec.json.decode(self._rows[step, item].body)

    # One step in this event

    @leaving
    def _inline(self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any], once: bool) -> Any:
        check(function)
        path = reference(function)
        step = self._next_name(getattr(function, "__qualname__", type(function).__name__))
        call = digest(path, (args, kwargs))
        self._transactions |= once
        decode = result_type(function).decode
        known = self._checkpoint_of(step, call)
        if known is not None:
            return decode(known.body)
        self._attempt.restart_time_limit()
        current_event().progress(text=step)
        act = partial(function, *args, **kwargs)
        try:
            if once:
                key = StepKey(self._queue.name, self.id, step, 0, 1)
                body = in_transaction(self._using, key, call, act, self._queue.max_bytes)
            else:
                body = encoded(act(), self._queue.max_bytes)
        except (DeclarationError, WrongReply) as error:
            raise LeaveFunction(DeclarationError(f"step {step!r} of flow {self._queue.name!r}: {error}")) from error
        except FAILURES as error:
            self._failed(step, call, error)
        self._checkpoint(step, StepState.DONE, call, body)
        return decode(body)

    def _failed(self, step: str, call: str, error: BaseException) -> None:
        """Raises StepFailed after the step's last attempt. Otherwise unwinds the function, so that it is retried."""
        self._attempt.restart_time_limit()
        attempt = 1 if self._attempt.checkpointed else current_event().attempt
        if not is_last(error, self._queue, self._rules, attempt):
            raise LeaveFunction(error) from error
        failure = failure_of(error)
        self._checkpoint(step, StepState.FAILED, call, msgspec.json.encode(failure))
        raise structs.replace(failure, traceback="").exception(step) from error  # the cause has the traceback

    # Steps in events of their own

    def _parallel(self, name: str, calls: "Sequence[partial[Any]]", once: bool, return_exceptions: bool) -> list[Any]:
        """Runs the calls in parallel, as events of the flow's queue for steps."""
        payloads = [steps.call_of(call, once) for call in calls]
        self._transactions |= once
        types = [result_type(call.func) for call in calls]
        return self._run_as_events(name, self._of_steps, payloads, types, return_exceptions)

    @leaving
    def _run_as_events(
        self, name: str, queue: Queue[Any], payloads: list[Any], types: list[Codec[Any]], return_exceptions: bool
    ) -> list[Any]:
        """Publishes an event for each payload, as one step, and returns the results."""
        step, count = self._next_name(name), len(payloads)
        if count > steps.MAX_ITEMS:
            raise DeclarationError(
                f"step {step!r} of flow {self._queue.name!r} has {count} items, {steps.MAX_ITEMS} are the most: "
                "take several at a time"
            )
        call = digest(payloads[0].function if payloads and queue is self._of_steps else "", payloads)
        begun = self._checkpoint_of(step, call)
        if not count:
            return []
        keys = [StepKey(self._queue.name, self.id, step, item, count) for item in range(1, count + 1)]
        missing = [key for key in keys if (step, key.item) not in self._rows]
        if missing:
            if begun is None:
                steps.publish(queue, [payloads[key.item - 1] for key in missing], missing)
                self._checkpoint(step, StepState.STARTED, call, msgspec.json.encode(count))
            self._wait(step, lambda: steps.complete(self._results, keys[0]))
        rows = [self._rows[step, key.item] for key in keys]
        if not return_exceptions:
            for row in rows:
                if row.state == StepState.FAILED:
                    raise _failure(row)
        return [
            _failure(row) if row.state == StepState.FAILED else its.decode(row.body)
            for row, its in zip(rows, types, strict=True)
        ]

    # Checkpoints

    def _begin(self) -> Row | None:
        """Loads the checkpoints and claims the flow for this event. Returns the flow's row if it is done already.
        Raises Drop if the flow was deleted or cancelled, and LeaveFunction if another event runs it."""
        self._load()
        own = self._rows.get(("", 0))
        if own is None:
            if h.RUNNER in self._event.headers:
                raise Drop("what this flow has done was deleted")
            if not self._results.add(self.id, "", 0, FlowState.RUNNING, self._runner, b"null", MAX_RETENTION):
                return self._begin()  # another event was faster, or the answer was lost
            return None
        if own.state in ENDED:
            forget(self._results, self._queue.name, self.id, self._using, transactions=True)
            if own.state == FlowState.CANCELLED:
                raise Drop("the flow was cancelled")
            return own
        if own.state == FlowState.WAITING and own.source != self._runner:
            # This event is a duplicate or a late timeout, and may be acknowledged at any time. But the process that
            # should have woken the flow may have died, so wake it with a new event.
            wake(self._results, self.id, again=True)
            raise LeaveFunction(None)
        if own.state == FlowState.RUNNING and own.source != self._runner and h.RUNNER not in self._event.headers:
            self._take_over_if_stalled(own)
        elif own.state != FlowState.DEAD and own.source != self._runner:
            raise LeaveFunction(None)
        if own.state != FlowState.RUNNING:
            if not self._results.claim(self.id, self._runner):
                return self._begin()
            self._load()  # again, because a result that arrived before the claim has not woken the flow
        return None

    def _take_over_if_stalled(self, own: Row) -> None:
        """Takes the flow over from another event if it has stalled, and otherwise retries later.

        Usually the flow was published twice. But an event that another program has published to RabbitMQ without a
        timestamp also looks like a new event at each delivery.
        """
        latest = max(row.at for row in self._rows.values())
        if time.time() - latest < STALL_TIMEOUT:
            raise LeaveFunction(Retry("another event runs this flow", after=STALL_CHECK_INTERVAL))
        self._results.set_own(self.id, FlowState.RUNNING, self._runner, own.body)

    def _load(self) -> None:
        rows = self._results.of(self.id)
        self._rows = {(row.step, row.item): row for row in rows}
        paths = {row.step: row.source.partition(" ")[0] for row in rows if row.step and not row.item}
        self._uncalled = {step: path for step, path in paths.items() if path}

    def _next_name(self, step: str) -> str:
        """Returns the name for the next call of a step: ``charge``, then ``charge#2``, and so on."""
        self._called[step] += 1
        number = self._called[step]
        name = step if number == 1 else f"{step}#{number}"
        self._uncalled.pop(name, None)
        return name

    def _checkpoint_of(self, step: str, call: str) -> Row | None:
        """Returns the step's checkpoint, or None. Raises StepFailed if the step has failed for good, and unwinds the
        function with FlowChanged if the code no longer matches the checkpoints."""
        row = self._rows.get((step, 0))
        if row is None:
            self._refuse_renamed()
            return None
        if row.source.partition(" ")[2] != call.partition(" ")[2]:  # the function may have moved to another module
            self._refuse(
                f"step {step!r} has run with other arguments. What can change, such as the time or the rows of a "
                "query, belongs in a step. If the code has changed, give this step the old arguments, or declare the "
                "new code as a flow of another name"
            )
        if row.state == StepState.FAILED:
            raise _failure(row)
        return row

    def _refuse_renamed(self) -> None:
        """Unwinds the function with FlowChanged if the function of a checkpointed step no longer exists. The step
        that is about to run could be the same one under a new name."""
        for step, path in self._uncalled.items():
            if not exists(path):
                self._refuse(
                    f"step {step!r} has run, and there is no function {path} any more. Give it this name again until "
                    "the flows that have run it have ended, and requeue this one"
                )

    def _refuse(self, why: str) -> NoReturn:
        raise LeaveFunction(FlowChanged(f"flow {self._queue.name!r} {self.id} cannot go on: {why}"))

    def _checkpoint(self, step: str, state: StepState, call: str, body: bytes) -> None:
        self._results.finish(self.id, step, 0, state, call, body)
        self._attempt.checkpointed = True

    def _set_own(self, state: FlowState, body: bytes) -> None:
        source = "" if state == FlowState.WAITING else self._runner
        if not self._results.set_mine(self.id, self._runner, state, source, body):
            own = self._results.one(self.id)
            if own is None or own.state in ENDED:
                # The process that ended the flow may have died before it passed on the result.
                raise LeaveFunction(Retry("another event has ended the flow", after=1))
            raise LeaveFunction(None)

    # Waiting

    def _seconds(self, pause: "float | timedelta") -> float:
        """Converts the length of a sleep or timeout to seconds. Raises DeclarationError if it is invalid."""
        seconds = pause.total_seconds() if isinstance(pause, timedelta) else pause
        if not isinstance(seconds, int | float) or not 0 <= seconds <= MAX_DELAY:
            raise DeclarationError(
                f"flow {self._queue.name!r} cannot wait for {pause!r}: give seconds or a timedelta, from 0 to a year"
            )
        return seconds

    def _pause(self, step: str, seconds: float) -> None:
        """Returns if the timer ``step`` has run out, and otherwise delays the event. The first call starts the
        timer."""
        until = self._end_of_pause(step, seconds)
        if (step, 0) not in self._rows:
            self._refuse_renamed()
            self._checkpoint(step, StepState.STARTED, "", msgspec.json.encode(until))
        left = until - self._attempt.clock()
        if left > PRECISION:
            pause = str(timedelta(seconds=seconds)).removesuffix(", 0:00:00")
            raise LeaveFunction(Retry(f"the flow waits for {pause}", after=min(left, MAX_DELAY)))

    def _end_of_pause(self, step: str, seconds: float) -> float:
        """Returns when the timer runs out, in seconds since the epoch. A new timer runs for ``seconds`` from now."""
        begun = self._rows.get((step, 0))
        return self._attempt.clock() + seconds if begun is None else msgspec.json.decode(begun.body, type=float)

    def _wait(
        self, step: str, resolved: Callable[[], bool], timer: str = "", seconds: float | None = None
    ) -> NoReturn:
        """Suspends the flow until the step's results have arrived, which ``resolved`` checks. With ``seconds``, it
        also starts a timeout, which is checkpointed as the step ``timer``."""
        event = Message(self.id, self._event.body, h.without_past(self._event.headers), self._event.published)
        self._set_own(FlowState.WAITING, msgspec.json.encode(Waiting(self._queue.name, event, step)))
        # The results may have arrived before the flow was marked as waiting.
        if resolved():
            wake(self._results, self.id, again=False)
        elif seconds is not None:
            self._pause(timer, seconds)
            wake(self._results, self.id, again=False)  # it was over at once
        raise LeaveFunction(None)

    # The end

    def _end(self, returned: Any) -> None:
        """Stores the flow's result, and deletes its checkpoints."""
        try:
            body = encoded(returned, self._queue.max_bytes)
        except WrongReply as error:
            raise DeclarationError(f"flow {self._queue.name!r}: {error}") from error
        self._results.set_own(self.id, FlowState.DONE, "", body, self._kept, unless_ended=True)
        forget(self._results, self._queue.name, self.id, self._using, self._transactions)
        self._results.clean()


def is_last(
    error: BaseException, queue: Queue[Any], rules: Mapping[type[Exception], RetryRule], attempt: int
) -> bool:
    """Returns whether this exception fails a step for good. Of the signals, only ``Bury`` does."""
    if isinstance(error, Signal) and not isinstance(error, Bury):
        return False
    return isinstance(error, Bury) or attempt >= (rule_for(error, rules).max_attempts or queue.max_attempts)


def _failure(row: Row) -> StepFailed:
    """Returns the exception for the checkpoint of a failed step."""
    return msgspec.json.decode(row.body, type=Failure).exception(row.step)


def run_flow(run: Run, act: Callable[[], Any]) -> Any:
    """Runs the function. Returns its result, which is deferred if the flow continues in another event. Raises what
    the executor is to report for this attempt."""
    try:
        ended = run._begin()
        if ended is not None:
            return msgspec.json.decode(ended.body)
        returned = act()
        if run._leave is not None:
            raise run._leave
        run._end(returned)
        return returned
    except LeaveFunction as leave:
        error = leave.error
    except StepFailed as failed:
        # The function has not caught it. The step will run again if somebody retries the dead letter.
        run._results.forget_failure(run.id, failed.step)
        raise
    if error is not None:
        raise error
    run._attempt.result_deferred = True
    return None
