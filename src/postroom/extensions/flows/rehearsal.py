"""Replays an unfinished flow with this code, to see whether a worker could continue it.

It is the worker's own replay, with a journal that cannot write. It ends at the first operation without a checkpoint,
so no step runs, and the function gets no value that is not stored.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NoReturn

from msgspec import Struct, structs

from postroom.base.exception_groups import sole_cause
from postroom.base.settings import Settings
from postroom.base.wire.event import Progress, event_of, progress_owners
from postroom.base.wire.message import Message
from postroom.base.wire.step_key import reported_name
from postroom.base.wire.steps import StepReport
from postroom.errors import DeclarationError, FlowChanged, WrongPayload
from postroom.extend import Attempt, Broker, Extension, current, running, start_runtime
from postroom.extensions.results.results import ResultRow

from .definition import Definition, StepOptions
from .execution import Execution
from .fingerprint import details_in, source_in
from .history import History
from .journal import Journal, LeaveFunction
from .record import StoredFlow
from .renamed_jobs import bare_name
from .run import AsyncRun, Run
from .step_keys import Step
from .steps import ParallelItems


class Objection(Struct, frozen=True):
    """Why a flow may not continue. If it ``is_certain``, a worker fails with ``error``. Otherwise ``error`` says
    what the replay could not find out."""

    step: str
    error: str
    is_certain: bool


class _UsesBroker(BaseException):
    """The flow's own code has used the broker outside a step."""


class _NoBroker(Extension):
    """Keeps the flow's own code from enqueueing, cancelling or notifying anything."""

    def on_connect(self, settings: Settings, broker: Broker) -> None:
        raise _UsesBroker

    def around_publish(self, queue: str, messages: list[Message]) -> AbstractContextManager[object]:
        raise _UsesBroker


class _ReadOnlyJournal(Journal):
    """A journal that claims nothing and has no store. So whatever would write unwinds the function instead."""

    def __init__(self, definition: Definition, attempt: Attempt, stored: StoredFlow, rows: list[ResultRow]) -> None:
        self._definition = definition
        self._attempt = attempt
        self._stored = stored
        self._unwritten = []
        (self.event,) = attempt.messages
        self.id = self.event.id
        self.has_transactions = False
        self.report = StepReport()
        self.history = History(definition.queue.name, self.id, rows, self.record.turn, self.record.instance)

    @property
    def store(self) -> NoReturn:  # type: ignore[override]
        raise LeaveFunction(None)

    _results = _lease = store

    def correct(self, row: ResultRow, source: str) -> ResultRow:
        corrected = structs.replace(row, source=source)
        self.history.correct(corrected)
        return corrected


class _StoppingExecution(Execution):
    """A replay that ends before a step would run."""

    def find_step(
        self, function: Any, args: Sequence[Any], kwargs: dict[str, Any], options: StepOptions, once: bool
    ) -> Step:
        step = super().find_step(function, args, kwargs, options, once=once)
        if step.row is None:
            raise LeaveFunction(None)
        return step

    def _await_running_steps(self, items: ParallelItems, name: str) -> None:
        if not self._history.is_replaying:  # Otherwise the compensation has begun, and has checkpoints.
            raise LeaveFunction(None)

    def objection(self, error: BaseException | None) -> Objection | None:
        """Judges the replay, after the function has returned or has raised ``error``."""
        history = self._history
        if self._leave is not None:
            error = self._leave.error
        if error is None and self.has_left:
            return self._objection_at_stop()
        if error is None:
            return None
        error = sole_cause(error)
        step = reported_name(history.refused or self._latest_operation)
        if isinstance(error, FlowChanged | DeclarationError | WrongPayload):
            return Objection(step, f"{type(error).__name__}: {error}", is_certain=True)
        if isinstance(error, _UsesBroker):
            if not history.is_replaying:
                return self._objection_at_stop()
            return Objection(step, "it uses the broker outside a step, which a check must not do", is_certain=False)
        if history.is_replaying:
            reason = f"it has raised {type(error).__name__} before its last checkpoint: {error}"
            return Objection(step, reason, is_certain=False)
        return None

    def _objection_at_stop(self) -> Objection | None:
        """Judges the checkpoints that no call has matched when the flow has to wait, or to do something new."""
        history = self._history
        if (following := history.following) is not None:
            reason = f"it stops at {self._latest_operation!r}, so its later checkpoints were not compared"
            return Objection(reported_name(following.step), reason, is_certain=False)
        try:
            history.refuse_renamed()
        except FlowChanged as error:
            reason = f"FlowChanged, at its next step, sleep or wait: {error}"
            return Objection(reported_name(history.refused), reason, is_certain=True)
        if (skipped := history.skipped_step) is not None:
            reason = (
                f"it no longer calls the finished step {skipped.step!r} before it waits. That is harmless if you "
                "have removed the step, but raises FlowChanged if you have moved it"
            )
            return Objection(reported_name(skipped.step), reason, is_certain=False)
        return None


class _IgnoredProgress:
    def report(self, progress: Progress) -> None:
        pass


class Rehearsal:
    """Replays flows of the queue with this handler. Call it once the application is imported, and from one thread,
    because it replaces the process's runtime during each replay."""

    def __init__(self, handler: Any) -> None:
        self._definition: Definition = handler.definition
        self._function: Callable[[Run | AsyncRun, Any], Any] = handler.replay
        self._runtime = current().copy()
        self._runtime.extensions.install(_NoBroker(), outermost=True)

    def replay(self, stored: StoredFlow, rows: list[ResultRow], payload: Any) -> Objection | None:
        """Replays the flow with these rows and this decoded payload. It sets context variables."""
        event = stored.record.event
        assert event is not None
        queue = self._definition.queue.name
        attempt = Attempt(queue, (event,), (event_of(queue, event),), payload, current().clock, lambda *_: None)
        rows = [row for row in rows if row.step and row.step not in stored.record.forget]
        journal = _ReadOnlyJournal(self._definition, attempt, stored, rows)
        if stored.record.has_leftovers or not journal.history.rows:
            return None
        execution = _StoppingExecution(self._definition, attempt, journal)
        attempt.has_failed = True  # The output of such an attempt is discarded.
        running.set(attempt)
        with self._isolated(queue, event.id):
            try:
                if self._definition.is_async:
                    asyncio.run(self._call_async(execution, payload))
                else:
                    self._function(Run(execution), payload)
            except KeyboardInterrupt:
                raise
            except BaseException as error:  # noqa: BLE001 - it is the result
                return execution.objection(error)
            return execution.objection(None)

    async def _call_async(self, execution: Execution, payload: Any) -> None:
        execution.task = asyncio.current_task()
        call: Coroutine[Any, Any, Any] = self._function(AsyncRun(execution), payload)
        execution.function_call = call
        await call

    @contextmanager
    def _isolated(self, queue: str, flow: str) -> Iterator[None]:
        owner = progress_owners[queue, flow] = _IgnoredProgress()
        runtime = current()
        start_runtime(self._runtime)
        try:
            yield
        finally:
            start_runtime(runtime)
            del owner  # The dictionary refers to it weakly.


def names_in_checkpoints(rows: Sequence[ResultRow]) -> set[str]:
    """Returns the names of the functions, jobs and queues that a flow's checkpoints have called."""
    names = set()
    for row in rows:
        if row.step and not row.item and row.source:
            details = details_in(row.source)
            names |= {bare_name(source_in(row.source).location), details.queue, *details.names, *details.jobs}
            names |= {*details.job_queues, *details.child_queues}
    return names
