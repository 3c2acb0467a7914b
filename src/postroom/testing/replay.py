"""Runs an exported job in this process, as a test's drain would. It is the engine of ``postroom replay``.

The application's database is the real one, and may be that of the original. So nothing here uses its outbox, and the
rows of the inbox and of ``Run.once`` get a prefix of their own, like those of another namespace.
"""

from collections.abc import Sequence
from typing import NoReturn

from msgspec import Struct, structs

from postroom.base.databases.namespaces import make_prefix
from postroom.base.policy.verdict import FailureKind
from postroom.base.settings import TEST_BROKER, HistoryOptions
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reserved_names import HELD_BACK_STEP
from postroom.base.wire.step_key import step_key_in
from postroom.brokers.memory import MemoryBroker
from postroom.brokers.memory.events import QueuedEvent
from postroom.core.consumer.inline import InlineOutcome
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import Failed
from postroom.core.executor.runner import QueueRunner
from postroom.core.outbox.rows import OutboxRow, Transaction
from postroom.core.queues import registry
from postroom.core.queues.former_names import find_successor
from postroom.core.queues.roles import role_of
from postroom.core.runtime.configuration import Configuration
from postroom.core.runtime.runtime import Runtime, current, swap
from postroom.core.runtime.workers import Workers
from postroom.errors import NoReply, PostroomError, did_you_mean
from postroom.extensions.flows.machine import template
from postroom.extensions.flows.messages import TIMER_PREFIX
from postroom.extensions.flows.record import SUSPENDED, Suspension, stored_in
from postroom.extensions.results.results import ResultRow, require_results
from postroom.extensions.results.states import ENDED, FlowState, StepState
from postroom.operate.events.export import ExportedFlow, ExportedJob, is_open_parallel_step

from .application import handler_context, load_handlers
from .commits import Commits
from .drain import Drain
from .room import set_broker


class EnqueuedJob(Struct, frozen=True):
    """A job that the replayed one has enqueued, to run after ``delay`` seconds."""

    queue: str
    message: Message
    delay: float


class ReplayOutcome(Struct, frozen=True):
    """How a replay has ended: with a ``failure`` and its ``error``, with the ``suspension`` of a flow that has to
    wait, or else successfully."""

    enqueued: list[EnqueuedJob]
    failure: Failed | None
    error: BaseException | None
    suspension: Suspension | None


class Replay:
    """Cuts this process off from the application's broker. That is for good, because a thread of the job or an exit
    handler may enqueue at any later time. Create it before the application is imported, which may enqueue too."""

    def __init__(self) -> None:
        self._broker = MemoryBroker(TEST_BROKER)
        self._broker.on_request = self._refuse_request
        self._commits = _CommitsWithoutOutbox(lambda: self._commits.publish())
        set_broker(TEST_BROKER)
        real = current()
        clock = self._broker.clock
        swap(Runtime(real.configuration, real.registry, real.extensions, clock, self._commits, _ReplayWorkers()))

    def run(self, exported: ExportedJob) -> ReplayOutcome:
        """Runs the job until it ends, raises an exception or has to wait. Raises PostroomError if it is unknown."""
        try:
            load_handlers()
            drain = _ReplayDrain(self._broker, self._commits)
            self._commits.publish()
            drain.take_others()  # An import may have enqueued them.
            self._restore(exported)
            handler_context().run(drain.drain)
        finally:
            self._broker.on_publish = _refuse_publish
        enqueued = sorted(drain.enqueued, key=lambda job: job.message.published)
        return ReplayOutcome(enqueued, drain.failure, drain.error, self._find_suspension(exported))

    def _refuse_request(self, queue: str, request_id: str) -> None:
        self._broker.pending.fail(request_id, NoReply(f"the queue {queue!r} does not reply to a replayed job"))

    def _restore(self, exported: ExportedJob) -> None:
        queue, message = _find_address(exported)
        message.headers = h.without_request(h.for_requeue(message.headers))
        for flow in exported.flows:
            self._restore_flow(flow, message if flow is exported.flows[0] else None)
        if h.STEP in message.headers:  # A step runs only if its flow has a checkpoint that awaits it.
            key = step_key_in(message)
            require_results(self._broker, key.queue).add(key.flow, key.step, 0, StepState.STARTED, key.seed, b"0")
        self._broker.put(queue, [message], 0.0)

    def _restore_flow(self, flow: ExportedFlow, start: Message | None) -> None:
        """Stores a flow as a dead one, which resumes when ``start`` arrives, or else when its parent publishes it."""
        results = require_results(self._broker, flow.queue)
        for row in (checkpoint.row() for checkpoint in flow.checkpoints):
            if not row.step:
                row = _as_dead(row, start)
            elif is_open_parallel_step(row):  # Its missing items are in the real broker, so they are published again.
                row = structs.replace(row, state=StepState.RESERVED)
            if row.step != HELD_BACK_STEP:
                results.add(flow.id, row.step, row.item, row.state, row.source, row.body, at=row.at)

    def _find_suspension(self, exported: ExportedJob) -> Suspension | None:
        if role_of(exported.queue) is not QueueRole.FLOW:
            return None
        row = require_results(self._broker, exported.queue).one(exported.id)
        return stored_in(row).record.suspension if row is not None and row.state in SUSPENDED else None


def _find_address(exported: ExportedJob) -> tuple[str, Message]:
    """Returns the queue and the message with which this application runs the job, which it may have renamed."""
    message = exported.message()
    successor = find_successor(exported.queue, message.headers)
    if successor is not None:
        message.headers.pop(h.NAME, None)
        if successor.route.job:
            message.headers[h.NAME] = successor.route.job
        return successor.route.name, message
    if registry.find_assignment(exported.queue) is None:
        hint = did_you_mean(exported.queue, list(registry.assignments()))
        raise PostroomError(f"this application has no job or flow for the queue {exported.queue!r}{hint}")
    return exported.queue, message


def _as_dead(row: ResultRow, start: Message | None) -> ResultRow:
    stored = stored_in(row)
    if stored.state in ENDED:
        return row
    event = stored.record.event if start is None else template(start)
    record = structs.replace(stored.record, event=event, suspension=Suspension(), interrupting_until=0.0)
    # Without a runner, any event runs the flow with its own payload. A child must keep that of its last restart.
    runner = "exported" if start is None else ""
    dead = structs.replace(stored, state=FlowState.DEAD, runner=runner, record=record)
    return structs.replace(row, state=dead.state, source=dead.source(), body=dead.body())


def _refuse_publish(queue: str, messages: Sequence[Message]) -> NoReturn:
    raise PostroomError(f"nothing is enqueued in {queue!r}, because this process has replayed a job")


class _ReplayWorkers(Workers):
    streams_output = False
    checks_database = False
    limits_steps = False
    stores_failures_of_steps = False
    stores_results_of_tasks = False

    def __init__(self) -> None:
        self.database_prefix = make_prefix(f"replay {new_id()}")

    def history_options(self, configuration: Configuration) -> HistoryOptions:
        return HistoryOptions()

    def catch_up(self) -> bool:
        return True  # No other job will run.

    def release_held(self) -> bool:
        return True


class _CommitsWithoutOutbox(Commits):
    may_use_outbox = False

    def take(self, transaction: Transaction, rows: Sequence[OutboxRow]) -> bool:
        if transaction.core is None and transaction.dialect.vendor == "mysql":  # Only an outbox shows its commit.
            self.take_as_committed(rows)
            return True
        return super().take(transaction, rows)


class _ReplayDrain(Drain):
    """Runs the event in the broker, and the steps and wake-ups that follow from it, until the first failure. It takes
    all other events out of the broker, so no timer ends a sleep or a wait."""

    limits_runs = False

    def __init__(self, broker: MemoryBroker, commits: Commits) -> None:
        super().__init__(broker, raises=False, commit=commits.publish, only=None, timeouts=True)
        self.enqueued: list[EnqueuedJob] = []
        self.failure: Failed | None = None
        self.error: BaseException | None = None

    def runner_for(self, queue: str) -> QueueRunner:
        runner = super().runner_for(queue)
        runner.maintenance.clear()  # It would look after the application's database in the place of a worker.
        return runner

    def consume(self, queue: QueueState, events: list[InFlightEvent]) -> None:
        super().consume(queue, events)
        self.take_others()

    def settle(self, outcomes: list[InlineOutcome]) -> None:
        """Discards a failed event, because its burial would call the application's ``on_buried``."""
        kept_outcomes = []
        for result in outcomes:
            events, outcome, error = result
            if not isinstance(outcome, Failed) or outcome.kind is FailureKind.UNCOSTED:
                kept_outcomes.append(result)
            else:
                if self.failure is None:
                    self.failure = outcome
                    self.error = error
                for event in events:
                    self.settlement.discard_item(event)
                self.stop()
        super().settle(kept_outcomes)

    def take_others(self) -> None:
        with self.broker.lock:
            for name in self.broker.queues():
                queue = self.broker.queue(name)
                events = [*queue.ready, *queue.delayed]
                self.enqueued += [self._describe(name, event) for event in events if not _is_of_flow(name, event)]
                queue.ready[:] = [event for event in queue.ready if _is_of_flow(name, event)]
                queue.delayed.clear()

    def _describe(self, queue: str, event: QueuedEvent) -> EnqueuedJob:
        return EnqueuedJob(queue, event.message, max(0.0, event.ready_at - self.broker.clock()))


def _is_of_flow(queue: str, event: QueuedEvent) -> bool:
    """Returns whether the event is a step, a wake-up or a timer."""
    if role_of(queue) is QueueRole.SIGNALS:
        return event.message.id.startswith(TIMER_PREFIX)
    return h.STEP in event.message.headers or h.RUNNER in event.message.headers
