"""Applies the state machine to a flow's row, and publishes the events that resume the flow.

If a consumer returns just as the one that took over its flows fails, such a flow may pause for 10 minutes.

Timers and the results of ``Run.once`` are deleted just after the write that makes them unnecessary. A failover to a
lagging replica can lose that write and keep the deletion. The flow may then stay suspended past its deadline, until
the lost notification or cancellation is repeated, or a committed ``once`` step may raise StepFailed.
"""

import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from postroom import extend
from postroom.base.system import time_of_day
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.flow_queues import QueueRole, signals_queue, steps_queue
from postroom.base.wire.message import MAX_DELAY, Message, new_id
from postroom.base.wire.step_key import StepKey, item_id, item_prefix
from postroom.errors import BrokerError
from postroom.extend import Broker, MissingQueue, SweepAction
from postroom.extensions.results.argument_hashes import hash_call
from postroom.extensions.results.copies import is_held_back
from postroom.extensions.results.flow_changes import FlowChange
from postroom.extensions.results.flow_rows import FlowRows
from postroom.extensions.results.item_rows import ItemRows, is_complete
from postroom.extensions.results.outcome_rows import OutcomeRows, encode_tenant
from postroom.extensions.results.output_rows import OutputPart, OutputRows
from postroom.extensions.results.results import (
    DEFAULT_RETENTION,
    MAX_RETENTION,
    ResultRow,
    Results,
    check_epoch,
    fenced,
    require_results,
)
from postroom.extensions.results.retries import retry_while_unavailable, with_retries
from postroom.extensions.results.states import ENDED, FlowState, StepState

from .failure import CANCELLED, AbandonedStep, FinalFailure
from .fingerprint import Details, details_in
from .later_starts import copies_of, parked_starts
from .machine import DeliveryInput, DropInput, FollowUp, FunctionInput, Input, transition, wake_up_token
from .messages import TIMER_PREFIX, FlowCancellation, Timer, message_for
from .record import NOTIFIED, PARKED, SUSPENDED, TOMBSTONE, FlowRecord, StoredFlow, own_row_in, stored_in, taken_in

PRECISION: Final = 0.05
"""Seconds by which a sleep or a timeout may end early."""
TOMBSTONE_RETENTION: Final = 7 * 86400.0


class AppliedInput(Struct):
    """What an input has done: it has met the state ``before``, and has left the state ``after``. If a delivery has
    claimed the flow, ``rows`` are all those of the flow but its output, as they were just after the claim."""

    before: StoredFlow | None
    after: StoredFlow | None
    action: FollowUp
    rows: Sequence[ResultRow] = ()


class FlowStore:
    """The flows of one queue. Without ``broker``, it is for a handler, whose calls are retried while the broker is
    unavailable. Otherwise they raise BrokerError.

    A handler passes the ``epoch`` of the event whose work it stores. Its calls raise Retry if the database may have
    lost writes since that event was delivered."""

    def __init__(self, queue: str, broker: Broker | None = None, epoch: str = "") -> None:
        self.queue = queue
        self.signals = signals_queue(queue)
        self.broker = broker or extend.broker()
        self._epoch = epoch
        self._table = table = fenced(require_results(self.broker, queue).table, epoch)
        self.results = FlowRows(with_retries(table) if broker is None else table, queue)
        self._in_handler = broker is None

    def call[T](self, act: Callable[[], T]) -> T:
        """Calls a function that uses the broker. In a handler, it is retried while the broker is unavailable."""
        is_retry = False

        def in_epoch() -> T:
            nonlocal is_retry
            if is_retry and self._epoch:
                check_epoch(self._table)  # The outage may have undone the reason for this call.
            is_retry = True
            return act()

        return retry_while_unavailable(in_epoch) if self._in_handler else act()

    def is_held_back(self) -> bool:
        """Returns whether no flow may run, because the application's database is a copy."""
        return self.call(lambda: is_held_back(self._table))

    def load(self, flow: str) -> StoredFlow | None:
        row = self.results.one(flow)
        return None if row is None else stored_in(row)

    def output(self, flow: str) -> OutputRows:
        return OutputRows(self.results.table, self.queue, flow)

    def apply(
        self, flow: str, stored: StoredFlow | None, arrived: Input, kept: float = DEFAULT_RETENTION
    ) -> tuple[StoredFlow | None, FollowUp]:
        """Stores the state that follows an input, and returns it with the action. ``stored`` is the latest state that
        the caller knows: the write is a compare-and-swap. If the flow ends, its row is ``kept`` for so many seconds.
        If it is done, the rows of its steps are deleted."""
        applied = self._apply(flow, stored, arrived, kept)
        return applied.after, applied.action

    def deliver(self, stored: StoredFlow | None, arrived: DeliveryInput) -> AppliedInput:
        """Does what ``apply`` does, and also reads the rows of a flow that is to run."""
        return self._apply(arrived.event.id, stored, arrived, DEFAULT_RETENTION)

    def _apply(self, flow: str, stored: StoredFlow | None, arrived: Input, kept: float) -> AppliedInput:
        while True:
            after, action = transition(stored, arrived)
            if after is None or after == stored:
                return AppliedInput(stored, after, action)
            rows: Sequence[ResultRow] = ()
            if stored is not None and stored.state is after.state is FlowState.CANCELLED:
                # Only the cutoff moves. The time of the flow's end stays, and so does its retention.
                row = _row_of(after)
                self.results.change_source(flow, _row_of(stored), row.source)
            else:
                after, row = _versioned(stored, after)
                is_stored, rows = self._swap(flow, stored, row, arrived, kept)
                if is_stored:
                    return AppliedInput(stored, after, action, rows)
            current_row = own_row_in(rows) or self.results.one(flow)
            if current_row == row:  # the write has succeeded, perhaps in a try whose answer was lost
                return AppliedInput(stored, after, action, rows)
            stored = None if current_row is None else stored_in(current_row)

    def _swap(
        self, flow: str, stored: StoredFlow | None, row: ResultRow, arrived: Input, kept: float
    ) -> tuple[bool, Sequence[ResultRow]]:
        """Replaces the ``stored`` state by ``row``, and returns whether it did. For a claim, it also returns the
        flow's rows. They are read after it, because a result that arrived before it has woken nobody."""
        has_ended = row.state in ENDED
        version = None if stored is None else (stored.version, stored.source())
        change = FlowChange(self._table, self.queue, flow, version, row, kept if has_ended else MAX_RETENTION)
        if isinstance(arrived, DeliveryInput) and row.state == FlowState.RUNNING:
            return self.call(change.store_and_read)
        if not has_ended or stored is None or stored.record.event is None:
            return self.call(change.store), ()
        start = stored.record.event
        progress = arrived.progress if isinstance(arrived, FunctionInput) else stored.record.progress
        tenant = encode_tenant(start.headers, progress)
        return self.call(partial(change.store_end, hash_call(self.queue, start), tenant)), ()

    # The end of a cancelled flow

    def clean_up(self, flow: str, cancelled: StoredFlow) -> None:
        """Deletes the rows of a flow that has ended as cancelled, and starts the next one. It is idempotent."""
        self.forget_cancelled(flow, cancelled.version, cancelled.cutoff)
        self.start_next(flow, cancelled)

    def forget_cancelled(self, flow: str, version: float, until: float) -> None:
        """Deletes the rows that a cancelled flow has left, unless the own row no longer has this version. Parked
        starts and untaken notifications stay if they were sent after the time ``until``."""
        rows = self.results.read_steps(flow)
        later_steps = {row.step for row in rows if row.item and row.at > until}
        for taken in filter(None, map(taken_in, rows)):
            if NOTIFIED + taken.name in later_steps:
                self.results.forget_items_if(flow, version, NOTIFIED + taken.name, taken.item)
        self.results.forget_steps_if(flow, version, after=until, initial=NOTIFIED, step=PARKED)

    def start_next(self, flow: str, cancelled: StoredFlow) -> None:
        """Publishes the starts that have waited for the end of a cancelled flow."""
        if starts := parked_starts(self.results, flow, cancelled):
            self.publish(self.queue, partial(copies_of, starts))

    def cancel_dead_child(self, letter: Message) -> bool:
        """Cancels the child flow whose dead letter has been dropped, and returns whether there was one. If it were
        forgotten, a requeue of its parent would start it again, and repeat its finished steps."""
        stored = self.load(letter.id)
        if stored is None or stored.state is not FlowState.DEAD:
            return False
        self._drop(stored, letter, MAX_RETENTION)
        return True

    def give_way(self, flow: str) -> None:
        """Ends a flow whose compensation has died and whose letter has been dropped, if a new start waits for that.
        If the flow were forgotten, the start would be lost with it."""
        stored = self.load(flow)
        if stored is None or stored.state is not FlowState.DEAD or not stored.is_cancelled:
            return
        if parked_starts(self.results, flow, stored):
            self._drop(stored, Message(flow, b"", {h.RUNNER: stored.runner}, 0.0), DEFAULT_RETENTION)

    def _drop(self, dead: StoredFlow, letter: Message, kept: float) -> None:
        ended, action = self.apply(letter.id, dead, DropInput(letter, time_of_day.distinct_now()), kept)
        if ended is not None and action is FollowUp.REPORT:
            self.clean_up(letter.id, ended)

    def drop_dead_letters(self, ids: Sequence[str]) -> list[Message]:
        """Drops the queue's dead letters with these ids, and returns them. Their rows stay."""
        letters: list[Message] = []

        def drop(letter: Message) -> SweepAction:
            letters.append(letter)
            return SweepAction.DROP

        def sweep() -> None:
            with suppress(MissingQueue):
                self.broker.sweep_dead_by_id(self.queue, set(ids), drop)

        self.call(sweep)
        return letters

    def drop_dead_items(self, step: ResultRow) -> None:
        """Drops the dead letters of the items of a step that was rewound, and cancels those that are flows."""
        details = details_in(step.source)
        if not details.seed or step.state == StepState.FAILED:
            return
        count = msgspec.json.decode(step.body, type=int)
        ids = [item_id(details.seed, item) for item in range(1, count + 1)]
        for queue in {*details.child_queues, details.queue} - {""}:
            store = FlowStore(queue, epoch=self._epoch)
            for letter in store.drop_dead_letters(ids):
                store.cancel_dead_child(letter)

    def leave_tombstone(self, flow: str) -> None:
        """Records that the broker has deleted the event of a flow that had not begun. A consumer that has lost its
        claim may still have a copy of that event.

        The caller must read the flow's row afterwards. A delivery writes that row before it looks for the tombstone,
        so at least one of the two sees the other."""
        if self.broker.deletes_events and not self.results.keep_step_for(flow, TOMBSTONE, TOMBSTONE_RETENTION):
            self.results.add(flow, TOMBSTONE, 0, StepState.CANCELLED, "", b"null", TOMBSTONE_RETENTION)

    # Resuming a flow

    def arm(self, flow: str, stored: StoredFlow, first: bool = False) -> None:
        """Publishes a wake-up if a suspended flow can resume now, or else the timer of its sleep or timeout. It first
        abandons a parallel step at which the flow is cancelled. It is idempotent.

        Call it after the suspension is stored, because a result that arrives earlier does not wake the flow.
        ``first``: the caller has just stored the suspension."""
        record = stored.record
        suspension = stored.record.suspension
        if suspension.items and record.cancelled_at == suspension.operation:
            self.abandon(flow, suspension.operation)
        if self._is_ready(flow, stored):
            self._wake(flow, record)
        elif suspension.until is None:
            return
        elif stored.state is FlowState.SLEEPING:
            seconds_left = seconds_until(suspension.until)
            self._wake(flow, record, seconds_left, stored.runner if first and seconds_left else "")
        else:
            self.set_timer(flow, record, seconds_until(suspension.until))

    def set_timer(self, flow: str, record: FlowRecord, seconds: float) -> None:
        event_id = timer_id(flow, record, record.suspension.operation)
        self.publish(self.signals, lambda: [message_for(Timer(flow, record.lease), event_id, ordered=False)], seconds)

    def wake_if_ready(self, flow: str) -> StoredFlow | None:
        """Wakes the flow if it is suspended and has what it waits for, and returns its state. Call it after storing
        something for it."""
        stored = self.load(flow)
        if stored is not None and stored.state is FlowState.WAITING and self._is_ready(flow, stored):
            self._wake(flow, stored.record)
        return stored

    def is_notified(self, flow: str, record: FlowRecord) -> bool:
        awaited = {NOTIFIED + name: taken for name, taken in record.suspension.notifications.items()}
        last = self.results.last_items(flow, list(awaited))
        return any(last.get(step, 0) > taken for step, taken in awaited.items())

    def is_complete(self, flow: str, step: str, count: int) -> bool:
        """Returns whether all ``count`` items of a parallel step have a result."""
        return is_complete(self.results.table, self.queue, flow, step, count)

    def _is_ready(self, flow: str, stored: StoredFlow) -> bool:
        assert stored.state in SUSPENDED
        record = stored.record
        suspension = stored.record.suspension
        if not suspension.operation or record.cancelled_at == suspension.operation:
            return True
        if suspension.items:
            return self.is_complete(flow, suspension.operation, suspension.items)
        if not suspension.notifications:
            return False
        if self.is_notified(flow, record):
            return True
        wait = None if suspension.until is None else self.results.one(flow, suspension.operation)
        return wait is not None and wait.state == StepState.FAILED

    def _wake(self, flow: str, record: FlowRecord, delay: float = 0.0, token: str = "") -> None:
        """Publishes a wake-up that is due after ``delay`` seconds. Only the first try uses ``token``, if it is given.
        Each other try has a new one, because a publish that fails may still have succeeded."""
        event = record.event
        tokens = iter([token])
        if event is None:  # release 0.2 has put the flow to sleep, and its event is delayed
            if record.cancellation:
                self.make_due(flow)
            return

        def wake_up() -> list[Message]:
            headers = {**event.headers, h.RUNNER: next(tokens, "") or wake_up_token(record, new_id())}
            return [Message(event.id, event.body, headers, event.published)]

        self.publish(self.queue, wake_up, delay)

    def make_due(self, flow: str) -> None:
        """Makes a flow's delayed event ready. That replaces a wake-up if release 0.2 has stored no event."""
        self.call(lambda: self.broker.make_due_by_id(self.queue, flow))

    def publish(self, queue: str, messages: Callable[[], Sequence[Message]], delay: float = 0.0) -> None:
        """Publishes what ``messages`` returns, which is called for each try. It bypasses the outbox, and the
        application's middleware, which has already seen the flow's event."""
        timeout = extend.current().configuration.publish_timeout()
        self.call(lambda: self.broker.publish(queue, messages(), min(delay, MAX_DELAY), timeout))

    # Steps that are events

    def wants(self, key: StepKey) -> bool:
        """Returns whether the flow still needs this item: it has no result, and the flow has not gone on without
        it."""
        if key.seed:
            return ItemRows(key).is_awaited(self.results.table)
        stored = self.load(key.flow)
        item = self.results.one(key.flow, key.step, key.item)
        is_missing = item is None or item.state == StepState.STARTED
        return is_missing and stored is not None and stored.state not in ENDED and not stored.record.cancellation

    def may_publish_again(self, key: StepKey) -> bool:
        """Returns whether the flow still needs this item, or will if it is requeued, because the item has failed."""
        item = self.results.one(key.flow, key.step, key.item)
        return self.wants(key) if item is None else item.state != StepState.DONE

    def store_item(self, key: StepKey, state: StepState, shape: str, body: bytes) -> bool:
        """Stores an item's result unless it has one, and wakes the flow if no other item is missing. Returns whether
        its last try has stored it: an earlier one may have failed after its commit."""
        added, may_be_complete = self.call(lambda: ItemRows(key).add(self._table, state, shape, body))
        if may_be_complete:
            self.wake_if_ready(key.flow)
        return added

    def fail_item(self, key: StepKey, failure: FinalFailure) -> None:
        """Stores an item's failure, unless its flow is dead and will publish the item again when it is requeued. The
        requeued flow would otherwise find this failure, and die again without having tried."""
        stored = self.load(key.flow)
        is_cancelled = stored is not None and stored.record.cancelled_at == key.step
        if not is_cancelled and self.wants(key):
            self.output(key.flow).void(OutputPart(key.step, key.item))
        if stored is not None and stored.state is FlowState.DEAD:
            step = self.results.one(key.flow, key.step)
            if step is not None and step.state == StepState.RESERVED:
                return
        self.store_item(key, StepState.FAILED, "", msgspec.json.encode(failure))

    def abandon(self, flow: str, step: str, source: str | None = None) -> None:
        """Gives up a parallel step: its child flows are cancelled, and its unstarted items are discarded. With
        ``source``, a later step that has the same name is left alone.

        The checkpoint changes last, so a call that is repeated after a crash does all the rest again."""
        row = self.results.one(flow, step)
        if (
            row is None
            or row.state not in (StepState.RESERVED, StepState.STARTED)
            or source not in (None, row.source)
        ):
            return
        details = details_in(row.source)
        self.discard_items(details)
        for queue, children in self._unfinished_children(flow, row, details).items():
            signals = [FlowCancellation(child, child=True) for child in children]
            self.publish(signals_queue(queue), partial(_messages_for, signals))
        abandoned = AbandonedStep(CANCELLED.error, CANCELLED.text, at=time.time())
        self.results.change_step(flow, step, row.state, StepState.FAILED, msgspec.json.encode(abandoned))

    def discard_items(self, details: Details, further_queues: Collection[str] = ()) -> None:
        """Removes the unstarted items of a step that is given up from their queues, except child flows, which may
        have to compensate. If the broker fails, they stay, and ``Flows.admit`` drops them one by one."""
        if not details.seed:
            return
        queues = {details.queue or steps_queue(self.queue), *details.job_queues, *further_queues}
        for queue in sorted(queues - details.child_queues):
            try:
                if queue != details.queue or not self._has_flows(queue):
                    self.broker.discard_items(queue, item_prefix(details.seed))
            except MissingQueue:
                continue
            except BrokerError as error:
                import logging  # A command's --help imports this module.

                logging.getLogger("postroom").warning(
                    "the cancelled steps of %s could not be removed from the queue %s. They will not run, because a "
                    "worker discards each one when it gets it. Reason: %s",
                    self.queue,
                    queue,
                    error,
                )

    def _has_flows(self, queue: str) -> bool:
        """Returns whether a queue's handler is a flow. The parent does not know that of a handler in other code."""
        if extend.find_assignment(queue) is None:
            return extend.has_flows(queue, self.broker.queues())
        return extend.role_of(queue) is QueueRole.FLOW

    def _unfinished_children(self, flow: str, step: ResultRow, details: Details) -> dict[str, list[str]]:
        """Returns the ids of a parallel step's child flows that have no result, by their queue."""
        if not details.child_queues:
            return {}
        count = msgspec.json.decode(step.body, type=int)
        finished = set(self.results.items(flow, step.step, 1, count))
        children: dict[str, list[str]] = {}
        for item in range(1, count + 1):
            if item not in finished and (queue := details.child_queue(item)):
                children.setdefault(queue, []).append(item_id(details.seed, item))
        return children


def stored_progress(rows: Results, flow: str, stored: StoredFlow) -> Progress | None:
    """Returns what a flow had last reported when it came into this state."""
    return OutcomeRows.of(rows).read_progress(flow) if stored.state in ENDED else stored.record.progress


def _messages_for(signals: list[FlowCancellation]) -> list[Message]:
    return [message_for(signal) for signal in signals]


def _versioned(before: StoredFlow | None, after: StoredFlow) -> tuple[StoredFlow, ResultRow]:
    """Returns a new state with a version that follows that of the previous one, and its row."""
    # A version is a time rounded to milliseconds. It grows even if this clock is behind that of the last writer.
    version = round(max(time.time(), 0.0 if before is None else before.version + 0.001), 3)
    after = replace(after, version=version)
    return after, _row_of(after)


def _row_of(stored: StoredFlow) -> ResultRow:
    return ResultRow("", 0, stored.state, stored.source(), stored.body(), stored.version)


def seconds_until(moment: float) -> float:
    """Returns the seconds until a sleep or a timeout ends, or 0 if it is over."""
    seconds_left = moment - extend.current().clock()
    return seconds_left if seconds_left > PRECISION else 0.0


def timer_id(flow: str, record: FlowRecord, operation: str) -> str:
    """Returns the id of a wait's timer, by which it is deleted if a notification comes first."""
    return TIMER_PREFIX + blake2b(f"{flow} {record.instance} {operation}".encode(), digest_size=12).hexdigest()
