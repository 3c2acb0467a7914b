"""Runs the handlers until no event is left: an inline consumer whose clock jumps to the next thing that is due."""

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from contextvars import ContextVar
from typing import Any

from msgspec import structs

from postroom.base.exception_groups import sole_cause
from postroom.base.policy.controls import Setting
from postroom.base.policy.key_rules import TENANT, KeyRules, Throttle
from postroom.base.policy.verdict import FailureKind, Moment
from postroom.base.signals import Paused
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message
from postroom.brokers.memory import MemoryBroker
from postroom.brokers.memory.events import QueuedEvent
from postroom.brokers.session import Delivery
from postroom.core.consumer.inline import InlineConsumer, InlineOutcome
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.executor import declaration_of
from postroom.core.executor.failure import Undecodable
from postroom.core.executor.protocol import Done, Failed, QueueDeclaration
from postroom.core.executor.runner import QueueRunner
from postroom.core.history.recorder import HistoryRecorder, RecordOptions
from postroom.core.history.store import store_of
from postroom.core.queues import registry
from postroom.core.queues.assign import Assignment
from postroom.core.queues.queue import Queue
from postroom.core.queues.roles import role_of
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.handler_loop import current_loop
from postroom.core.runtime.runtime import current
from postroom.errors import PostroomError
lazy from postroom.extensions.flows.messages import TIMER_PREFIX

from .drained import Drained
from .fault_mode import Faults
from .jumping_loop import JumpingLoop
from .loops import DjangoLoop, loop_for_drain

MAX_RUNS = 10_000
"""After so many runs of handlers, a drain assumes that it would never end."""
ERRORS = (FailureKind.FAILED, FailureKind.UNDECODABLE, FailureKind.NEWER)

running_drain: ContextVar[Drain] = ContextVar("postroom_drain")


class NotConsumed(PostroomError):
    """An event failed in a test, but not by an exception of its handler: it could not be decoded."""


class Drain(InlineConsumer):
    """Runs the handlers once until the queues, or the queue ``only``, are empty. Calls ``commit`` after each run.
    Without ``timeouts``, the timers of flows' waits are held back. With ``is_eager``, a job that fails is buried
    at once and the others still run, so that nothing is left for an unrelated enqueue to run."""

    limits_runs = True

    def __init__(
        self,
        broker: MemoryBroker,
        raises: bool,
        commit: Callable[[], None],
        only: str | None,
        timeouts: bool,
        *,
        is_eager: bool = False,
    ) -> None:
        self.broker = broker
        self.drained = Drained()
        self._raises = raises
        self._commit = commit
        self._only = only
        self._is_eager = is_eager
        self._held: list[tuple[str, QueuedEvent]] | None = None if timeouts else []  # the timers of waits
        self._paused: list[tuple[str, Message]] = []  # steps that would be postponed until a pause ends
        self._existing: list[str] = []  # queues in the broker
        self._pause_versions: dict[str, int] = {}  # of the latest pause or resumption of a key, by queue
        self._runs = 0
        self._error: BaseException | None = None
        self._log: _SilentLog = _SilentLog(broker)
        loop = self._make_loop()
        chance = Faults.active.dice.random if Faults.active else random.random  # so that a seed repeats it
        super().__init__(
            broker, loop, loop.run_until_complete, self._log, lambda: Moment(broker.clock(), "test", chance())
        )

    def _make_loop(self) -> asyncio.AbstractEventLoop:
        return JumpingLoop(time=lambda: self.broker.ahead, wait=self._on_idle)

    def _on_idle(self, timeout: float | None) -> None:
        """Jumps to the loop's next timer, which is due in ``timeout`` seconds, or stops if there is none."""
        if timeout is None:
            self.stop()
        else:
            self.broker.advance(timeout)

    def drain(self) -> Drained:
        """Runs the handlers, with the broker's clock frozen, until no event is left, and returns the counts. Raises
        PostroomError if events keep coming and, with ``raises``, what a handler or a function of ``on_buried``
        raised."""
        with self.broker.frozen(), closing(self), loop_for_drain() as handlers_loop:
            current_loop.set(handlers_loop)
            running_drain.set(self)
            try:
                self._hold_timers()
                self._join_broker()
                self.run()
            finally:
                self._log.write_history()
                paused_queues = [queue for queue, _ in self._paused]
                self._return_paused()
                while self._held:
                    queue, timer = self._held.pop(0)
                    self.broker.put(queue, [timer.message], timer.ready_at - self.broker.clock())
        if self._error is not None:
            raise self._error
        if self._only is None and not self._is_eager:
            assigned = registry.assignments()
            others = {
                name: self.broker.figures(name)
                for name in self.broker.queues()
                if name not in assigned or self.broker.controls.pauses(name, 1)
            }
            self.drained.left = sum(figures.ready + (figures.delayed or 0) for figures in others.values())
            self.drained.left += sum(queue not in others for queue in paused_queues)
        return self._counted()

    def _join_broker(self) -> None:
        self._loop.run_until_complete(self.open([]))

    def close(self) -> None:
        super().close()
        self._loop.close()

    def release_held(self) -> None:
        """Returns the prefetched events to the broker. A handler may call it, because the drain's loop stands still
        meanwhile."""
        for queue in self._queues.values():
            self.settlement.give_back(queue.withdraw())

    def _return_paused(self) -> None:
        for queue, message in self._paused:
            self.broker.put(queue, [message], 0.0)
        self._paused.clear()

    def _hold_timers(self) -> None:
        if self._held is None:
            return
        for name in self.broker.queues():
            if role_of(name) is QueueRole.SIGNALS:
                with self.broker.lock:
                    queue = self.broker.queue(name)
                    for events in (queue.ready, queue.delayed):
                        timers = [event for event in events if event.message.id.startswith(TIMER_PREFIX)]
                        events[:] = [event for event in events if event not in timers]
                        self._held += [(name, event) for event in timers]

    def _counted(self) -> Drained:
        counts = self._log.metrics.counts.values()
        self.drained.buried = sum(queue_counts.buried for queue_counts in counts)
        self.drained.dropped = sum(queue_counts.dropped for queue_counts in counts)
        return self.drained

    def runner_for(self, queue: str) -> QueueRunner:
        """Returns a queue's runner. In Django an async handler runs synchronously, to use the test's transaction."""
        loop = current_loop.get()
        to_sync = loop.to_sync if isinstance(loop, DjangoLoop) else None
        # The caller of a request waits in real time, however far the test's clock is set forward.
        return QueueRunner(registry.assignments()[queue], None if self._only is None else time.time, to_sync)

    def consume(self, queue: QueueState, events: list[InFlightEvent]) -> None:
        if self.limits_runs and self._runs == MAX_RUNS:
            raise PostroomError(
                f"the queues are not empty after {MAX_RUNS:,} runs; does a job enqueue itself, or raise "
                f"Retry, without end? So far: {self._counted()}"
            )
        self._runs += 1
        super().consume(queue, events)
        self._hold_timers()
        self.outcomes[:] = map(_without_outage, self.outcomes)
        for (event, *_), outcome, error in self.outcomes:
            if isinstance(error, KeyboardInterrupt):
                self._fail(error)
            elif isinstance(outcome, Failed) and outcome.kind in ERRORS and self._raises:
                if error is None or isinstance(error, Undecodable):
                    name = f"{queue.name} {event.delivery.message.id}"
                    error = NotConsumed(f"{name}: {outcome.error}\n{outcome.traceback}")
                self._fail(error)
            elif self._raises and getattr(error, "reported", False) and error is not None:
                self._fail(error.__cause__ or error)  # a task of Celery's has raised, and is buried at once
        try:
            self._commit()
        except BaseException as error:  # noqa: BLE001 - it is raised when the event is settled
            self._fail(error)

    def settle(self, outcomes: list[InlineOutcome]) -> None:
        for (event, *_), _, error in outcomes:
            if _polls_pause(error):
                self._paused.append((event.delivery.queue, event.delivery.message))
                self.settlement.discard_item(event)
        outcomes = [outcome for outcome in outcomes if not _polls_pause(outcome.error)]
        for events, outcome, _ in outcomes:
            if not isinstance(outcome, Failed):
                self.count_done(events)
            elif outcome.kind in (FailureKind.RETRY, FailureKind.REPUBLISHED):
                self.drained.retried += 1
            elif outcome.kind in ERRORS:
                self.drained.failed += 1
        if self._is_eager:
            outcomes = [InlineOutcome(events, _without_retry(outcome), error) for events, outcome, error in outcomes]
        super().settle(outcomes)
        have_pauses_changed = self._follow_pauses()
        if have_pauses_changed:
            self._return_paused()
        existing = self.broker.queues()
        if have_pauses_changed or existing != self._existing:
            self._existing = existing
            for extension in current().extensions.select(Extension.declare):
                for name in existing:
                    extension.declare(name)
            assignments = [assignment for name, assignment in registry.assignments().items() if name in existing]
            self.serve(
                [
                    self._declaration(assignment)
                    for assignment in assignments
                    if self._only in (None, assignment.queue.name)
                ]
            )

    def _follow_pauses(self) -> bool:
        """Gives back the prefetched events of the queues whose pauses have changed, and returns whether there are
        such queues. They must be served again."""
        versions = self._read_pause_versions()
        changed = [name for name, version in versions.items() if version != self._pause_versions.get(name)]
        self._pause_versions = versions
        for name in changed:
            if (queue := self._queues.get(name)) is not None:
                self._subscriptions.unsubscribe(queue)
                queue.redeclare(self._declaration(registry.assignments()[name]))
        return bool(changed)

    def _read_pause_versions(self) -> dict[str, int]:
        with self.broker.lock:
            return {
                name: control.version
                for name, controls in self.broker.controls.by_queue.items()
                for control in controls.rows.values()
                if control.setting is Setting.PAUSED
            }

    def _declaration(self, assignment: Assignment) -> QueueDeclaration:
        """Returns a queue's declaration without prefetch limits, batch delays, limits and rates, which would only
        slow a test down. ``unique_by`` still applies, unless a single queue is drained."""
        declaration = declaration_of(assignment)
        rules = None if declaration.keys is None else self._without_limits(assignment.queue, declaration.keys)
        # An event that is fetched ahead cannot be overtaken.
        takes_turns = rules is not None and (rules.fair or rules.priorities)
        return structs.replace(declaration, prefetch=1 if takes_turns else MAX_RUNS, batch_seconds=0.0, keys=rules)

    def _without_limits(self, queue: Queue[Any], rules: KeyRules) -> KeyRules:
        unique = rules.unique if self._only is None else {}
        is_by_unique_key = bool(unique) and rules.throttle is not None and rules.throttle.unique
        throttle = Throttle(unique=True) if is_by_unique_key else None
        is_fair = rules.fair
        if rules.key_level == TENANT and queue.fair_by is None:
            if self._shows_tenants(queue.name):
                self._holds.note_keys_declared(queue.name)
                throttle = None if is_fair else Throttle(by_key=True)
            else:
                self._holds.note_keys_hidden(queue.name, rules)
                is_fair = False
        return structs.replace(rules, throttle=throttle, fair=is_fair, unique=unique, total=None, ignores_limits=True)

    def _shows_tenants(self, queue: str) -> bool:
        """Returns whether the broker learns of the tenants of ``limit_by``. It does only if the test pauses one,
        because otherwise their jobs run in the order in which they were enqueued."""
        return queue in self._pause_versions

    def count_done(self, events: list[InFlightEvent]) -> None:
        self.drained.done += len(events)

    def buried(self, event: Delivery, errors: Sequence[BaseException]) -> None:
        if errors and self._raises:
            self._fail(errors[0])

    def _fail(self, error: BaseException) -> None:
        """Ends the drain, unless it is eager. The first error is raised when the events that have run are settled."""
        if self._error is None:
            self._error = error
        if not self._is_eager or isinstance(error, KeyboardInterrupt):
            self.stop()


def _polls_pause(error: BaseException | None) -> bool:
    """Returns whether the event waits for a pause other than its own, during which the broker would keep it."""
    return isinstance(error, Paused) and error.after > 0


def _without_outage(result: InlineOutcome) -> InlineOutcome:
    """Returns an ``Outage`` as the ordinary failure that has caused it, and any other outcome unchanged."""
    events, outcome, error = result
    if error is None or not isinstance(outcome, Failed) or outcome.outage_seconds is None:
        return result
    failure = structs.replace(outcome, kind=FailureKind.FAILED, hold=False, outage_seconds=None)
    return InlineOutcome(events, failure, sole_cause(error).__cause__ or error)


def _without_retry(outcome: Done | Failed) -> Done | Failed:
    if isinstance(outcome, Failed) and outcome.kind in (FailureKind.FAILED, FailureKind.NEWER):
        return structs.replace(outcome, kind=FailureKind.FAILED, max_attempts=1)
    return outcome


class _SilentLog(ConsumerLog):
    """Counts outcomes but writes nothing, so that a test's log has only the lines of its own code."""

    def __init__(self, broker: MemoryBroker) -> None:
        super().__init__()
        record_options = {
            name: RecordOptions(role=assignment.role) for name, assignment in registry.assignments().items()
        }
        self._history = self._recorder = HistoryRecorder(store_of(broker), record_options, "", has_thread=False)

    def write_history(self) -> None:
        self._recorder.close(0.0)

    def _write(self, *line: object, **fields: object) -> None:
        pass
