"""Publishes each periodic event once, however many consumers there are.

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
MAX_SPAN: Final = timedelta(seconds=0.9)  # of the times that one consumer gets together, because a check takes time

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
    """A valid claim whose events are not published yet. ``seen``: when it was read here, by ``time.monotonic``."""

    due: datetime
    times: list[datetime]
    seen: float


class Agreement:
    """The state of the claims, computed by replaying the stream's records. If ``whole`` is false, the replay starts
    mid-stream: claims may have lost against earlier ones, so they are not trusted until a DONE record is seen."""

    def __init__(self, schedule: str, whole: bool) -> None:
        self.covered: datetime | None = None  # the latest due time that was claimed
        self.open: dict[str, TickClaim] = {}  # unfinished claims, by record id
        self.previous: datetime | None = None  # the latest due time that has an event
        self.latest = ""  # the id of the latest valid claim
        self.replaced = False  # the newest record belongs to another schedule
        self._schedule = schedule
        self._whole = whole

    def add(self, id: str, record: ScheduleRecord) -> None:
        """Applies the stream's next record to the claims. A record of another schedule only sets ``replaced``."""
        replaced, self.replaced = self.replaced, record.schedule != self._schedule
        if self.replaced:
            return
        covered = self.covered
        match record.kind:
            case ScheduleRecordKind.BEGIN if covered is None or replaced:
                self.open.clear()
                self.covered = max(covered or record.due, record.due)
            case ScheduleRecordKind.CLAIM if covered is None or record.due > covered:
                times = [each for each in record.times if covered is None or each > covered]
                self._open(id, TickClaim(record.due, times, time.monotonic()))
                self.covered = record.due
            case ScheduleRecordKind.TAKEOVER if record.of in self.open:
                abandoned = self.open.pop(record.of)
                self._open(id, TickClaim(abandoned.due, abandoned.times, time.monotonic()))
            case ScheduleRecordKind.DONE:
                self._whole = True
                self.open.pop(record.of, None)
                self.covered = max(covered or record.due, record.due)

    def _open(self, id: str, claim: TickClaim) -> None:
        self.latest = id
        if claim.times:
            self.previous = claim.times[-1]
        if self._whole:
            self.open[id] = claim


class Timetable:
    """What the schedules of a consumer share: one timer, and a limit on how many of them use the broker."""

    def __init__(self, broker: Broker) -> None:
        self.clock = WallClock()
        self.turns = asyncio.Semaphore(MAX_CONCURRENT)
        self.previous_runs = PreviousRunLookups(broker, self.turns)


class ScheduledQueue:
    """Publishes the periodic events of one queue."""

    def __init__(
        self,
        broker: Broker,
        queue: str,
        schedule: ScheduleTimes,
        is_blocked: IsBlocked = lambda _: False,
        timetable: Timetable | None = None,
    ) -> None:
        self.forbids_overlap = False
        """Whether an event is published only after the previous one has ended."""
        self.is_serial = False
        """Whether any other event of the queue counts as a previous run too, such as one that a user has enqueued."""
        self.headers: Headers = {}
        """The headers of its events."""
        self._is_blocked = is_blocked
        self._timetable = timetable or Timetable(broker)
        self._tick_waits = False  # a tick was published since the queue was last found to have room
        self._awaits_delayed = False  # the previous run is unfinished, although the queue is idle
        self._may_pile_up = False  # at the latest check, no run had to wait for the previous one
        self._last_seen = 0.0  # when the previous run was last known to be unfinished
        self._broker = broker
        self._queue = queue
        self._schedule = schedule
        self._name = str(schedule)
        self._log = SharedLog(broker, schedule_stream_name(queue), ScheduleRecord)
        self._agreement = Agreement(self._name, True)
        self._began = _now()
        self._has_begun = False
        self._own = ""  # our latest claim
        self._failed = ""  # why the broker could not be used, as last logged
        self._rivals: set[str] = set()  # the schedules that other consumers have for this queue, as logged

    async def run(self) -> None:
        """Publishes events as they become due, until the task is cancelled. Starts over after an error."""
        if found := find_doubt(self._schedule):
            log.warning("%s: check its schedule. %s", self._queue, found)
        while True:
            try:
                async with self._timetable.turns:
                    await self._begin()
                while True:
                    await self._turn()
                    self._failed = ""
            except (BrokerError, PublishError) as error:
                if str(error) != self._failed:
                    self._failed = str(error)
                    log.warning("%s: its schedule waits for the broker: %s", self._queue, error)
            except Exception:
                log.exception("%s: its schedule has failed, and begins again", self._queue)
            await asyncio.sleep(random.uniform(1, 5))

    @property
    def has_caught_up(self) -> bool:
        """Whether the events that were due at the start are published, or one waits in a blocked queue."""
        covered = self._agreement.covered
        if covered is None or self._agreement.open:
            return False
        return self._tick_waits or self._awaits_delayed or self._schedule.after(covered) > self._began

    async def _begin(self) -> None:
        """Replays the latest records. If the schedule is new, or replaces another, records its beginning.
        That is the consumer's start, however long the broker takes to create the stream."""
        records = await self._log.open()
        done = any(record.kind is ScheduleRecordKind.DONE and record.schedule == self._name for _, record in records)
        self._agreement = Agreement(self._name, whole=not done)
        for id, record in records:
            self._agreement.add(id, record)
        if self._agreement.covered is None or self._agreement.replaced:
            earliest = _now() if self._has_begun else self._began
            beginning = max([earliest, *(record.due for _, record in records)])
            await self._append(ScheduleRecord(ScheduleRecordKind.BEGIN, self._name, min(beginning, _now())))
        self._has_begun = True

    async def _turn(self) -> None:
        """Sleeps until the schedule is next due, and then publishes its events unless the queue is blocked."""
        agreement = self._agreement
        assert agreement.covered is not None
        standby = 0.0 if agreement.latest == self._own else STANDBY
        wait = (self._schedule.after(agreement.covered) - _now()).total_seconds() + standby * random.uniform(1, 1.5)
        if agreement.open:
            wait = min(wait, TAKEOVER_AFTER / 2)
        if self._tick_waits:
            wait = min(wait, WAITING_INTERVAL)
        await self._timetable.clock.sleep(wait)
        if self._tick_waits and not agreement.open and self._is_blocked(self._queue):
            is_waiting = True
        else:
            is_waiting = await self._publish_due(standby)
        if is_waiting:
            await asyncio.sleep(DELAYED_INTERVAL if self._awaits_delayed else BLOCKED_INTERVAL)

    async def _publish_due(self, standby: float) -> bool:
        """Tries to publish the events that another consumer claimed but never finished, and those that are due now.
        Only the consumer whose claim comes first publishes them. Returns whether a due event waits for room."""
        agreement = self._agreement
        assert agreement.covered is not None
        if standby or agreement.open:
            async with self._timetable.turns:
                await self._take_over_abandoned()
        now = _now() - timedelta(seconds=standby)
        blocked = self._is_blocked(self._queue)
        self._tick_waits &= blocked
        if self._schedule.after(agreement.covered) > now:
            return False
        if self._tick_waits:
            return True
        times = self._schedule.due(agreement.covered, now)
        if self.forbids_overlap and times:
            times = await self._publishable(times)
            if not times:
                return True
        async with self._timetable.turns:
            await _finish(
                self._claim(ScheduleRecord(ScheduleRecordKind.CLAIM, self._name, times[-1] if times else now, times))
            )
        self._tick_waits = blocked and bool(times)
        return False

    async def _take_over_abandoned(self) -> None:
        agreement = self._agreement
        self._add(await self._log.read())
        for id, claim in list(agreement.open.items()):
            if id in agreement.open and time.monotonic() - claim.seen > TAKEOVER_AFTER:
                await _finish(self._claim(ScheduleRecord(ScheduleRecordKind.TAKEOVER, self._name, claim.due, of=id)))

    async def _publishable(self, times: list[datetime]) -> list[datetime]:
        """Returns those of the due times that can be published now without running beside an earlier event."""
        event_id = tick_id(self._queue, self._agreement.previous or self._began)  # No event has the latter id.
        try:
            figures, unfinished = await self._timetable.previous_runs.look_up(
                self._queue, event_id, self._needs_events
            )
        except MissingQueue:
            return times[:1]
        is_one_at_a_time = self.is_serial and figures.consumers <= 1
        self._may_pile_up = self._allows_piling_up(figures)
        if self._may_pile_up:
            return times
        previous = unfinished.state_of(event_id)
        if self.is_serial and (figures.ready or figures.in_hand or unfinished.ids):
            previous = RunState.UNFINISHED
        now = time.time()
        is_idle = not figures.ready and not figures.in_hand and self._broker.counts_exactly
        self._awaits_delayed = previous is RunState.UNFINISHED and is_idle
        if previous is RunState.UNFINISHED:
            self._last_seen = now
        if must_wait(previous, now, self._due_since(times), self._last_seen):
            self._tick_waits = figures.paused and figures.ready > 0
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

    def _due_since(self, times: list[datetime]) -> float:
        """Returns when the run after the previous one became due."""
        previous = self._agreement.previous
        if previous is None:
            return min(times[0], self._began).timestamp()
        return self._schedule.after(previous).timestamp()

    async def _claim(self, record: ScheduleRecord) -> None:
        """Appends the claim to the stream. If it wins, publishes its events and appends a DONE record, unless the
        append has used up ``PUBLISH_TIMEOUT``."""
        until = time.monotonic() + PUBLISH_TIMEOUT
        id = await self._append(record)
        claim = self._agreement.open.get(id)
        if claim is None:
            return
        self._own = id
        may_pile_up = self._may_pile_up or not self.forbids_overlap
        headers = with_schedule(self.headers, self._schedule, may_pile_up=may_pile_up)
        messages = [
            Message(tick_id(self._queue, due), msgspec.json.encode(Tick(due)), dict(headers), time.time())
            for due in claim.times
        ]
        seconds = until - time.monotonic()
        if seconds <= 0:  # another consumer may take it over
            return
        if messages:
            await asyncio.to_thread(self._broker.publish, self._queue, messages, 0, seconds)
        done = ScheduleRecord(ScheduleRecordKind.DONE, self._name, claim.due, of=id)
        self._agreement.add(await self._log.write(done), done)  # The next read applies it again, which is harmless.

    async def _append(self, record: ScheduleRecord) -> str:
        """Appends the record, applies all records up to it, and returns its id."""
        id, records = await self._log.append(record)
        self._add(records)
        return id

    def _add(self, records: Iterable[tuple[str, ScheduleRecord]]) -> None:
        """Applies newly read records to the agreement, and warns once about each different schedule that they
        name."""
        for id, record in records:
            self._agreement.add(id, record)
            if record.schedule != self._name and record.schedule not in self._rivals:
                self._rivals.add(record.schedule)
                log.warning(
                    "%s: another worker has the schedule %r, and this one %r, so both are run. Unless a deploy is"
                    " under way, give all workers the same schedule: it must not be random",
                    self._queue,
                    record.schedule,
                    self._name,
                )


class SchedulePublishers:
    """The schedules of all queues that this consumer serves."""

    def __init__(self, broker: Broker, is_blocked: IsBlocked) -> None:
        self._is_blocked = is_blocked
        self._broker = broker
        self._timetable = Timetable(broker)
        self._running: dict[tuple[str, ScheduleTimes], tuple[ScheduledQueue, asyncio.Task[None]]] = {}

    def serve(self, queues: Sequence[QueueDeclaration]) -> None:
        """Starts the schedules of these queues, and cancels all others."""
        wanted = dict.fromkeys((queue.name, queue.schedule) for queue in queues if queue.schedule is not None)
        for key in [each for each in self._running if each not in wanted]:
            self._running.pop(key)[1].cancel()
        for name, schedule in [each for each in wanted if each not in self._running]:
            scheduled = ScheduledQueue(self._broker, name, schedule, self._is_blocked, self._timetable)
            self._running[name, schedule] = scheduled, asyncio.get_running_loop().create_task(scheduled.run())
        for queue in queues:
            if queue.schedule is not None:
                scheduled, _ = self._running[queue.name, queue.schedule]
                scheduled.forbids_overlap = queue.forbids_overlap
                scheduled.is_serial = queue.runs_serially
                scheduled.headers = queue.tick_headers

    def catching_up(self) -> list[str]:
        """Returns the queues whose schedules have yet to publish events that were due at their start."""
        return [name for (name, _), (scheduled, _) in self._running.items() if not scheduled.has_caught_up]

    async def stop(self) -> None:
        running = [task for _, task in self._running.values()]
        self.serve([])
        await asyncio.gather(*running, return_exceptions=True)


async def _finish(claim: Coroutine[Any, Any, None]) -> None:
    """Awaits the claim. If the calling task is cancelled, the claim still gets ``SHUTDOWN_TIMEOUT`` to finish, so
    that it need not be taken over."""
    claiming = asyncio.ensure_future(claim)
    try:
        await asyncio.shield(claiming)
    except asyncio.CancelledError:
        await asyncio.wait([claiming], timeout=SHUTDOWN_TIMEOUT)
        claiming.cancel()
        raise


def schedule_stream_name(queue: str) -> str:
    """Returns the name of the stream that holds the queue's claims."""
    return f"{queue}{SUFFIX}"


def _now() -> datetime:
    """Returns the current time in UTC. It reads ``time.time``, like the rest of the consumer, so that one virtual
    clock can stand for all."""
    return datetime.fromtimestamp(time.time(), UTC)
