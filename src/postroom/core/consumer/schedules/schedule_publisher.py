"""Publishes each periodic event, or *tick*, once, however many consumers there are.

Each scheduled queue has a stream in which the consumers agree on the publisher: see ``shared_log``. A consumer first
appends a *claim*, and the first claim for a due time wins. The winner publishes the events and appends "done". If it
dies before that, another consumer takes over the claim and publishes the events with the same ids.

The previous winner claims first. The other consumers check a second later.

A consumer whose queue is blocked (see ``missed_ticks``) claims once more, so that one tick waits, and then leaves the
claims to consumers that have room.

A queue that ``forbids_overlap`` gets no event while its previous run is unfinished: see ``policy.overlap``. The
consumer does not know the state of a flow that has no event. Then it publishes one tick, and the flow's handler
delays that tick by the same rule.

A schedule that is not due only sleeps: it has no connection, and does not read its stream.
"""

import asyncio
import enum
import logging
import random
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.base.policy.overlap import RunState, must_wait
from postroom.base.schedules.schedule_doubts import find_doubt
from postroom.base.schedules.schedule_header import with_schedule
from postroom.base.schedules.schedule_times import ScheduleTimes, Tick
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.tick_ids import tick_id
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures, MissingQueue
from postroom.core.executor.protocol import QueueDeclaration
from postroom.errors import BrokerError, PublishError

from .previous_runs import PreviousRunLookups
from .shared_log import SharedLog
from .wall_clock import WallClock

log = logging.getLogger("postroom")

SUFFIX: Final = ".schedule.stream"
STANDBY: Final = 1.0  # seconds of head start for the consumer that published last
PUBLISH_TIMEOUT: Final = 5.0  # seconds from a claim until its events must be published
TAKEOVER_AFTER: Final = 15.0  # seconds after which an unfinished claim is taken over
SHUTDOWN_TIMEOUT: Final = 2.0  # seconds that a claim in progress gets at shutdown
MAX_CONCURRENT: Final = 4  # schedules that use the broker at the same time
WAITING_INTERVAL: Final = 30.0  # seconds between checks whether a tick still waits, while no other is due
BLOCKED_INTERVAL: Final = 0.25  # seconds between checks whether a blocked queue has room again
DELAYED_INTERVAL: Final = 2.0  # seconds between checks whether a delayed run has ended
MAX_SPAN: Final = timedelta(seconds=0.9)
"""A sole consumer publishes the due times within this span together, because each check for overlap takes time."""
MIN_RESTART_DELAY: Final = 1.0  # seconds after an error until a schedule starts over
MAX_RESTART_DELAY: Final = 5.0
MAX_STANDBY_FACTOR: Final = 1.5  # Each standby is stretched at random, so that the consumers do not wake together.

IsBlocked = Callable[[str], bool]
"""Returns whether a new tick of this queue would have to wait in this consumer."""


class ScheduleRecordKind(enum.StrEnum):
    BEGIN = "begin"  # a new schedule begins after the time ``due``
    CLAIM = "claim"  # the author wants to publish the events of ``times``, which covers everything up to ``due``
    TAKEOVER = "takeover"  # the same for the claim ``of``, whose author seems to have died
    DONE = "done"  # the events of the claim ``of`` are published


class ScheduleRecord(Struct, omit_defaults=True):
    """An entry of the stream. Entries of another ``schedule`` are from older or newer code."""

    kind: ScheduleRecordKind
    schedule: str
    due: datetime
    times: list[datetime] = []
    of: str = ""


class TickClaim(Struct):
    """A valid claim whose events are not published yet.

    Attributes:
        due: The time up to which the claim covers the schedule.
        times: The due times that get an event.
        seen_at: The monotonic time at which this consumer has read the claim.
    """

    due: datetime
    times: list[datetime]
    seen_at: float


class ClaimLedger:
    """The state of a schedule's claims, which is computed by replaying the records of its stream.

    Unless ``is_complete`` is true, the replay starts in the middle of the stream. Claims may then have lost against
    earlier ones, so they are not trusted until a DONE record is seen.
    """

    def __init__(self, schedule: str, *, is_complete: bool) -> None:
        self.covered_until: datetime | None = None  # the latest due time that was claimed
        self.open_claims: dict[str, TickClaim] = {}  # unfinished claims, by record id
        self.previous_due: datetime | None = None  # the latest due time that has an event
        self.latest_claim_id = ""  # the id of the latest valid claim
        self.is_replaced = False  # the newest record belongs to another schedule
        self._schedule = schedule
        self._is_complete = is_complete

    def add(self, record_id: str, record: ScheduleRecord) -> None:
        """Applies the stream's next record to the claims. A record of another schedule only sets ``is_replaced``."""
        was_replaced = self.is_replaced
        self.is_replaced = record.schedule != self._schedule
        if self.is_replaced:
            return
        covered_until = self.covered_until
        match record.kind:
            case ScheduleRecordKind.BEGIN if covered_until is None or was_replaced:
                self.open_claims.clear()
                self.covered_until = max(covered_until or record.due, record.due)
            case ScheduleRecordKind.CLAIM if covered_until is None or record.due > covered_until:
                times = [due for due in record.times if covered_until is None or due > covered_until]
                self._open_claim(record_id, TickClaim(record.due, times, time.monotonic()))
                self.covered_until = record.due
            case ScheduleRecordKind.TAKEOVER if record.of in self.open_claims:
                abandoned = self.open_claims.pop(record.of)
                self._open_claim(record_id, TickClaim(abandoned.due, abandoned.times, time.monotonic()))
            case ScheduleRecordKind.DONE:
                self._is_complete = True
                self.open_claims.pop(record.of, None)
                self.covered_until = max(covered_until or record.due, record.due)

    def _open_claim(self, record_id: str, claim: TickClaim) -> None:
        self.latest_claim_id = record_id
        if claim.times:
            self.previous_due = claim.times[-1]
        if self._is_complete:
            self.open_claims[record_id] = claim


class ScheduleResources:
    """What the schedules of a consumer share: one timer, and a limit on how many of them use the broker."""

    def __init__(self, broker: Broker) -> None:
        self.clock = WallClock()
        self.broker_semaphore = asyncio.Semaphore(MAX_CONCURRENT)
        self.previous_runs = PreviousRunLookups(broker, self.broker_semaphore)


class ScheduledQueue:
    """Publishes the periodic events of one queue."""

    def __init__(
        self,
        broker: Broker,
        queue: str,
        schedule: ScheduleTimes,
        is_blocked: IsBlocked = lambda _: False,
        resources: ScheduleResources | None = None,
    ) -> None:
        self.forbids_overlap = False
        """Whether an event is published only after the previous one has ended."""
        self.is_serial = False
        """Whether any other event of the queue counts as a previous run too, such as one that a user has enqueued."""
        self.headers: Headers = {}
        """The headers of its events."""
        self._is_blocked = is_blocked
        self._resources = resources or ScheduleResources(broker)
        self._has_waiting_tick = False  # a tick was published since the queue was last found to have room
        self._awaits_delayed = False  # the previous run is unfinished, although the queue is idle
        self._may_pile_up = False  # at the latest check, no run had to wait for the previous one
        self._unfinished_at = 0.0  # when the previous run was last known to be unfinished
        self._broker = broker
        self._queue = queue
        self._schedule = schedule
        self._schedule_text = str(schedule)
        self._shared_log = SharedLog(broker, schedule_stream_name(queue), ScheduleRecord)
        self._ledger = ClaimLedger(self._schedule_text, is_complete=True)
        self._created_at = _now()
        self._has_begun = False
        self._own_claim_id = ""  # the latest claim that this consumer has won
        self._last_error = ""  # why the broker could not be used, as last logged
        self._other_schedules: set[str] = set()  # the schedules that other consumers have for this queue, as logged

    def follow(self, declaration: QueueDeclaration) -> None:
        """Takes the options of the queue, which a reload may change while the schedule stays."""
        self.forbids_overlap = declaration.forbids_overlap
        self.is_serial = declaration.runs_serially
        self.headers = declaration.tick_headers

    async def run(self) -> None:
        """Publishes events as they become due, until the task is cancelled. Starts over after an error."""
        warning = find_doubt(self._schedule)
        if warning:
            log.warning("%s: check its schedule. %s", self._queue, warning)
        while True:
            try:
                async with self._resources.broker_semaphore:
                    await self._begin()
                while True:
                    await self._wait_and_publish()
                    self._last_error = ""
            except (BrokerError, PublishError) as error:
                if str(error) != self._last_error:
                    self._last_error = str(error)
                    log.warning(
                        "%s: its schedule waits for the broker, so scheduled jobs are not enqueued for now. "
                        "Postroom keeps trying. Reason: %s",
                        self._queue,
                        error,
                    )
            except Exception:
                log.exception(
                    "%s: its schedule has failed with the error below. Postroom restarts the schedule automatically",
                    self._queue,
                )
            await asyncio.sleep(random.uniform(MIN_RESTART_DELAY, MAX_RESTART_DELAY))

    @property
    def has_caught_up(self) -> bool:
        """Whether the events that were due at the start are published, or one waits in a blocked queue."""
        covered_until = self._ledger.covered_until
        if covered_until is None or self._ledger.open_claims:
            return False
        return (
            self._has_waiting_tick or self._awaits_delayed or self._schedule.after(covered_until) > self._created_at
        )

    async def _begin(self) -> None:
        """Replays the latest records. If the schedule is new, or replaces another, records its beginning.
        That is the consumer's start, however long the broker takes to create the stream."""
        records = await self._shared_log.open()
        has_done_record = any(
            record.kind is ScheduleRecordKind.DONE and record.schedule == self._schedule_text for _, record in records
        )
        self._ledger = ClaimLedger(self._schedule_text, is_complete=not has_done_record)
        for record_id, record in records:
            self._ledger.add(record_id, record)
        if self._ledger.covered_until is None or self._ledger.is_replaced:
            earliest_time = _now() if self._has_begun else self._created_at
            beginning = max([earliest_time, *(record.due for _, record in records)])
            await self._append(ScheduleRecord(ScheduleRecordKind.BEGIN, self._schedule_text, min(beginning, _now())))
        self._has_begun = True

    async def _wait_and_publish(self) -> None:
        """Sleeps until the schedule is next due, and then publishes its events unless the queue is blocked."""
        ledger = self._ledger
        assert ledger.covered_until is not None
        standby = 0.0 if ledger.latest_claim_id == self._own_claim_id else STANDBY
        next_due = self._schedule.after(ledger.covered_until)
        delay = (next_due - _now()).total_seconds()
        delay += standby * random.uniform(1, MAX_STANDBY_FACTOR)
        if ledger.open_claims:
            delay = min(delay, TAKEOVER_AFTER / 2)
        if self._has_waiting_tick:
            delay = min(delay, WAITING_INTERVAL)
        await self._resources.clock.sleep(delay)
        if self._has_waiting_tick and not ledger.open_claims and self._is_blocked(self._queue):
            is_waiting = True
        else:
            is_waiting = await self._publish_due(standby)
        if is_waiting:
            await asyncio.sleep(DELAYED_INTERVAL if self._awaits_delayed else BLOCKED_INTERVAL)

    async def _publish_due(self, standby: float) -> bool:
        """Tries to publish the events that another consumer claimed but never finished, and those that are due now.
        Only the consumer whose claim comes first publishes them. Returns whether a due event waits for room."""
        ledger = self._ledger
        assert ledger.covered_until is not None
        if standby or ledger.open_claims:
            async with self._resources.broker_semaphore:
                await self._take_over_abandoned()
        now = _now() - timedelta(seconds=standby)
        is_blocked = self._is_blocked(self._queue)
        if not is_blocked:
            self._has_waiting_tick = False
        if self._schedule.after(ledger.covered_until) > now:
            return False
        if self._has_waiting_tick:
            return True
        times = self._schedule.due(ledger.covered_until, now)
        if self.forbids_overlap and times:
            times = await self._select_publishable(times)
            if not times:
                return True
        covered_until = times[-1] if times else now
        record = ScheduleRecord(ScheduleRecordKind.CLAIM, self._schedule_text, covered_until, times)
        async with self._resources.broker_semaphore:
            await _run_shielded(self._claim(record))
        self._has_waiting_tick = is_blocked and bool(times)
        return False

    async def _take_over_abandoned(self) -> None:
        ledger = self._ledger
        self._apply_records(await self._shared_log.read())
        for claim_id, claim in list(ledger.open_claims.items()):
            if claim_id in ledger.open_claims and time.monotonic() - claim.seen_at > TAKEOVER_AFTER:
                record = ScheduleRecord(ScheduleRecordKind.TAKEOVER, self._schedule_text, claim.due, of=claim_id)
                await _run_shielded(self._claim(record))

    async def _select_publishable(self, times: list[datetime]) -> list[datetime]:
        """Returns those of the due times that can be published now without running beside an earlier event."""
        # Without a previous run, this is an id that no event has.
        event_id = tick_id(self._queue, self._ledger.previous_due or self._created_at)
        try:
            figures, unfinished_events = await self._resources.previous_runs.look_up(
                self._queue, event_id, self._needs_events
            )
        except MissingQueue:
            return times[:1]
        is_one_at_a_time = self.is_serial and figures.consumers <= 1
        self._may_pile_up = self._allows_piling_up(figures)
        if self._may_pile_up:
            return times
        previous_state = unfinished_events.state_of(event_id)
        if self.is_serial and (figures.ready or figures.in_hand or unfinished_events.ids):
            previous_state = RunState.UNFINISHED
        now = time.time()
        is_idle = not figures.ready and not figures.in_hand and self._broker.counts_exactly
        self._awaits_delayed = previous_state is RunState.UNFINISHED and is_idle
        if previous_state is RunState.UNFINISHED:
            self._unfinished_at = now
        if must_wait(previous_state, now, self._get_next_run_due(times), self._unfinished_at):
            self._has_waiting_tick = figures.paused and figures.ready > 0
            return []
        if is_one_at_a_time:
            return [due for due in times if due <= times[0] + MAX_SPAN]
        return times[:1]

    def _allows_piling_up(self, figures: Figures) -> bool:
        return self._schedule.missed == "all" and (figures.consumers <= 1 or not self.is_serial)

    def _needs_events(self, figures: Figures) -> bool:
        """Returns False if the figures alone decide whether the next run must wait."""
        is_busy = self.is_serial and bool(figures.ready or figures.in_hand)
        return not is_busy and not self._allows_piling_up(figures)

    def _get_next_run_due(self, times: list[datetime]) -> float:
        """Returns when the run after the previous one became due."""
        previous_due = self._ledger.previous_due
        if previous_due is None:
            return min(times[0], self._created_at).timestamp()
        return self._schedule.after(previous_due).timestamp()

    async def _claim(self, record: ScheduleRecord) -> None:
        """Appends the claim to the stream. If it wins, publishes its events and appends a DONE record, unless the
        append has used up ``PUBLISH_TIMEOUT``."""
        deadline = time.monotonic() + PUBLISH_TIMEOUT
        claim_id = await self._append(record)
        claim = self._ledger.open_claims.get(claim_id)
        if claim is None:
            return
        self._own_claim_id = claim_id
        may_pile_up = self._may_pile_up or not self.forbids_overlap
        headers = with_schedule(self.headers, self._schedule, may_pile_up=may_pile_up)
        messages = [
            Message(tick_id(self._queue, due), msgspec.json.encode(Tick(due)), dict(headers), time.time())
            for due in claim.times
        ]
        remaining_seconds = deadline - time.monotonic()
        if remaining_seconds <= 0:  # another consumer may take it over
            return
        if messages:
            await asyncio.to_thread(self._broker.publish, self._queue, messages, 0, remaining_seconds)
        done_record = ScheduleRecord(ScheduleRecordKind.DONE, self._schedule_text, claim.due, of=claim_id)
        done_id = await self._shared_log.write(done_record)
        self._ledger.add(done_id, done_record)  # The next read applies it again, which is harmless.

    async def _append(self, record: ScheduleRecord) -> str:
        """Appends the record, applies all records up to it, and returns its id."""
        record_id, records = await self._shared_log.append(record)
        self._apply_records(records)
        return record_id

    def _apply_records(self, records: Iterable[tuple[str, ScheduleRecord]]) -> None:
        """Applies newly read records to the ledger, and warns once about each different schedule that they
        name."""
        for record_id, record in records:
            self._ledger.add(record_id, record)
            if record.schedule != self._schedule_text and record.schedule not in self._other_schedules:
                self._other_schedules.add(record.schedule)
                log.warning(
                    "%s: another worker has the schedule %r, and this worker has %r, so both schedules enqueue jobs. "
                    "That is normal during a deploy. Otherwise give all workers the same schedule, without random "
                    "values",
                    self._queue,
                    record.schedule,
                    self._schedule_text,
                )


class _ScheduleKey(Struct, frozen=True):
    queue: str
    schedule: ScheduleTimes


class _RunningSchedule(Struct, frozen=True):
    publisher: ScheduledQueue
    task: asyncio.Task[None]


class SchedulePublishers:
    """The schedules of all queues that this consumer serves."""

    def __init__(self, broker: Broker, is_blocked: IsBlocked) -> None:
        self._is_blocked = is_blocked
        self._broker = broker
        self._resources = ScheduleResources(broker)
        self._schedules: dict[_ScheduleKey, _RunningSchedule] = {}

    def serve(self, queues: Sequence[QueueDeclaration]) -> None:
        """Starts the schedules of these queues, and cancels all others."""
        declarations = {}
        for queue in queues:
            if queue.schedule is not None:
                declarations[_ScheduleKey(queue.name, queue.schedule)] = queue
        for key in list(self._schedules):
            if key not in declarations:
                self._schedules.pop(key).task.cancel()
        for key, queue in declarations.items():
            if key not in self._schedules:
                self._schedules[key] = self._start_schedule(key)
            self._schedules[key].publisher.follow(queue)

    def _start_schedule(self, key: _ScheduleKey) -> _RunningSchedule:
        publisher = ScheduledQueue(self._broker, key.queue, key.schedule, self._is_blocked, self._resources)
        task = asyncio.get_running_loop().create_task(publisher.run())
        return _RunningSchedule(publisher, task)

    def catching_up(self) -> list[str]:
        """Returns the queues whose schedules have yet to publish events that were due at their start."""
        return [key.queue for key, schedule in self._schedules.items() if not schedule.publisher.has_caught_up]

    async def stop(self) -> None:
        tasks = [schedule.task for schedule in self._schedules.values()]
        self.serve([])
        await asyncio.gather(*tasks, return_exceptions=True)


async def _run_shielded(claim: Coroutine[Any, Any, None]) -> None:
    """Awaits the claim. If the calling task is cancelled, the claim still gets ``SHUTDOWN_TIMEOUT`` to finish, so
    that it need not be taken over."""
    task = asyncio.ensure_future(claim)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task], timeout=SHUTDOWN_TIMEOUT)
        task.cancel()
        raise


def schedule_stream_name(queue: str) -> str:
    """Returns the name of the stream that holds the queue's claims."""
    return f"{queue}{SUFFIX}"


def _now() -> datetime:
    """Returns the current time in UTC. It reads ``time.time``, like the rest of the consumer, so that one virtual
    clock can stand for all."""
    return datetime.fromtimestamp(time.time(), UTC)
