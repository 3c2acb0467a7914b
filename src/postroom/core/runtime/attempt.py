"""The attempt that is running in the current context."""

import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from types import CodeType, FrameType
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from msgspec import Struct, field

from postroom.base.policy.retry_rule import EMPTY_RULE, RetryRule
from postroom.base.policy.timeouts import is_caused_by_timeout
from postroom.base.system.contexts import uninherited
from postroom.base.wire.event import Event
from postroom.base.wire.headers import name_of
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.steps import StepReport

from . import stop_signal


class BufferedOutput(Protocol):
    """What a handler has passed to ``write_output``. It is flushed before the result, and closed after a failure."""

    @property
    def is_flushed(self) -> bool: ...
    def flush(self) -> None: ...
    def void(self) -> None: ...
    def close(self, is_retried: bool, is_cancelled: bool = False) -> None: ...


StoreRows = Callable[[list[Any]], list[Exception | None]]
"""Stores the rows of several events, and returns for each the error that has prevented that, or None."""


class LastWrite(Struct):
    """A row that the executor stores after the attempt, together with those of other events. The event succeeds only
    when it is stored, and otherwise fails with the error."""

    store: StoreRows
    row: Any


class Attempt(Struct, eq=False):
    """One call of a handler, with one event or with a batch.

    ``messages`` are the events as the broker stores them, with Postroom's own headers. ``payload`` is the handler's
    argument: a list for a batch handler. ``clock`` returns seconds since the epoch, and runs ahead in tests.
    ``restart_time_limit`` gives the handler its whole time limit again, or so many seconds (see ``restart`` in
    ``executor/slot.py``). ``is_stopping`` returns whether the process waits for this attempt so that it can exit.
    ``interruption`` returns the TimeLimitReached or EventCancelled for which an async handler's task was cancelled.
    ``was_loop_blocked`` returns whether another queue may have blocked that task's event loop. ``may_be_paused``
    returns False as long as the consumer knows that neither the event's queue nor its key is paused. A handler that
    only waits, and could continue in another event, calls ``offer_slot`` many times a second. It ends once that
    returns True, because another event needs its slot or its limit.

    An extension may set five fields. ``checkpointed``: this attempt has stored progress, so earlier failures no
    longer count towards ``max_attempts``. ``result_deferred``: the event is done, but a later event will produce its
    result. ``max_attempts`` replaces that of the queue if this attempt fails. ``steps`` is sent to the consumer with
    the outcome. ``last_write`` is for a single event that is no request.
    """

    queue: str
    messages: Sequence[Message]
    events: tuple[Event, ...]
    payload: Any
    clock: Callable[[], float]
    restart_time_limit: Callable[..., None]
    is_stopping: Callable[[], bool] = lambda: False
    interruption: Callable[[], BaseException | None] = lambda: None
    was_loop_blocked: Callable[[], bool] = lambda: False
    may_be_paused: Callable[[], bool] = lambda: False
    offer_slot: Callable[[], bool] = lambda: False
    checkpointed: bool = False
    result_deferred: bool = False
    max_attempts: int | None = None
    unsent_log: deque[Any] | None = None  # the latest of its ``LogLine``s that the consumer does not have yet
    steps: StepReport | None = None
    last_write: LastWrite | None = None
    output: BufferedOutput | None = None
    started: float = field(default_factory=time.time)
    has_failed: bool = False
    step_retries: RetryRule = EMPTY_RULE  # the options that a flow has given to the step that is running
    failed_step_retries: RetryRule = EMPTY_RULE  # those of the step whose exception fails this attempt
    is_timeout_counted: bool = False  # ``is_excused`` has said so

    @property
    def retry_overrides(self) -> RetryRule:
        """What replaces the queue's options if this attempt fails."""
        return RetryRule(self.max_attempts).with_defaults(self.failed_step_retries)

    def is_excused(self, error: BaseException) -> bool:
        """Returns whether the consumer counts no attempt for this failure, because a signal has stopped all processes
        of the worker, or because it is a timeout on a blocked event loop. Ask before you store a failure as final.
        The answer binds the consumer, which might otherwise notice the blocked loop a moment later."""
        if stop_signal.has_caused(error, self.started, self.is_stopping):
            return True
        if self.is_timeout_counted or not is_caused_by_timeout(error, self.interruption()):
            return False
        self.is_timeout_counted = not self.was_loop_blocked()
        return not self.is_timeout_counted

    @property
    def event_name(self) -> str:
        """The name of the event, such as the path of a task. It is empty if there is none, and for several events."""
        if len(self.messages) != 1:
            return ""
        return name_of(self.messages[0].headers)

    def flush_output(self) -> None:
        if self.output is not None:
            self.output.flush()

    def void_output(self) -> None:
        if self.output is not None:
            self.output.void()

    @property
    def has_unflushed_output(self) -> bool:
        return self.output is not None and not self.output.is_flushed


running: ContextVar[Attempt | None] = uninherited("postroom_attempt", default=None)

queues_by_code: WeakKeyDictionary[CodeType, str] = WeakKeyDictionary()
"""The queue of each job's function, by which ``current_event`` recognises a direct call."""


def current_attempt() -> Attempt:
    """Returns the running attempt. Raises LookupError outside a handler."""
    attempt = running.get()
    if attempt is None:
        raise LookupError("no job is running here")
    return attempt


def current_event() -> Event:
    """Returns an ``Event`` for the job that this thread or task is running. Each job begins with a fresh context
    (``ContextVar``).

    A job that is called directly, as in a unit test, gets one that is in no queue. Its progress goes nowhere.

    Raises:
        LookupError: No job is running here, or a batch of several is, which ``current_events`` returns.
    """
    attempt = running.get()
    if attempt is None:
        return _event_of_direct_call()
    if len(attempt.events) != 1:
        raise LookupError(f"{len(attempt.events)} events are running here; current_event() is for one at a time")
    return attempt.events[0]


def _event_of_direct_call() -> Event:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if (queue := queues_by_code.get(frame.f_code)) is not None:
            return Event(new_id(), queue, 1, {}, time.time(), None)
        frame = frame.f_back
    raise LookupError("no job or worker is running here: call current_event() inside one")


def current_events() -> tuple[Event, ...]:
    """Returns an ``Event`` for each job that is running here, in the order of the batch, or none outside a job."""
    attempt = running.get()
    return () if attempt is None else attempt.events
