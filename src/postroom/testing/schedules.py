"""Starts the schedules while a test advances through time.

A worker polls for stored schedules every few seconds, which would make a simulated month slow. So their handlers run
only when a schedule is due, or when one that has to wait may be able to go on.
"""

import math
from datetime import UTC, datetime
from importlib import import_module

from postroom.base.policy.overlap import RunState
from postroom.base.schedules.schedule_header import with_schedule
from postroom.base.schedules.schedule_times import ScheduleTimes, Tick
from postroom.base.system.libraries import imported
from postroom.base.wire.codec import to_json
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.base.wire.tick_ids import tick_id
from postroom.brokers.memory import MemoryBroker
from postroom.core.executor.executor import declaration_of
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.publish.publish import queue_json_publish
from postroom.core.queues import registry
lazy from postroom.extensions.results.schedule_rows import FOR_EVER, ScheduleState
lazy from postroom.extensions.schedules.changes import ScheduleEvent
lazy from postroom.extensions.schedules.handler import RETRY_INTERVAL
lazy from postroom.extensions.schedules.store import ScheduleStore


class InlineSchedules:
    """All schedules of one test. A declared one begins with the first ``advance`` that finds it."""

    def __init__(self, broker: MemoryBroker) -> None:
        self._broker = broker
        if imported("freezegun"):  # Under a freeze, the module's Structs would get its class instead of datetime.
            import_module("postroom.extensions.schedules.changes")
        self._schedules: dict[str, _DeclaredSchedule | _AdminSchedules | _RunTimeSchedules] = {}

    def discover(self) -> None:
        """Adds the schedules that were declared since the last call."""
        admin = imported("postroom.django.schedules.extension")
        for name, assignment in registry.assignments().items():
            if name in self._schedules:
                continue
            if name == SCHEDULES:
                self._schedules[name] = _RunTimeSchedules()
            elif assignment.schedule is None:
                continue
            elif admin is not None and name == admin.QUEUE:
                self._schedules[name] = _AdminSchedules(self._broker, name, assignment.schedule)
            else:
                self._schedules[name] = _DeclaredSchedule(self._broker, declaration_of(assignment))

    def start_due(self, now: float, changed_at: float) -> float:
        """Publishes the events that are due, and returns when to call this again, unless a job runs before that.
        ``changed_at`` is the latest time at which a job may have ended."""
        return min((schedule.start_due(now, changed_at) for schedule in self._schedules.values()), default=math.inf)


class _DeclaredSchedule:
    """A queue with ``every=``, or an entry of Celery's beat. It follows the rules of a sole consumer's
    ``ScheduledQueue``."""

    def __init__(self, broker: MemoryBroker, queue: QueueDeclaration) -> None:
        assert queue.schedule is not None
        self._broker = broker
        self._queue = queue
        self._times = queue.schedule
        self._may_pile_up = self._times.missed == "all" or not queue.forbids_overlap
        self._previous_id = ""
        self._cover(_to_datetime(broker.clock()))

    def start_due(self, now: float, changed_at: float) -> float:
        if now < self._next_due:
            return self._next_due
        if self._must_wait():
            return math.inf
        times = self._times.due(self._covered_until, _to_datetime(now))
        if not self._may_pile_up:
            times = times[:1]
        headers = with_schedule(self._queue.tick_headers, self._times, may_pile_up=self._may_pile_up)
        for due in times:
            self._previous_id = _put_tick(self._broker, self._queue.name, due, headers)
        self._cover(times[-1] if times else _to_datetime(now))
        return self._next_due

    def _cover(self, moment: datetime) -> None:
        self._covered_until = moment
        self._next_due = self._times.after(moment).timestamp()

    def _must_wait(self) -> bool:
        name = self._queue.name
        figures = self._broker.figures(name)
        if figures.paused and figures.ready:
            return True
        if self._may_pile_up:
            return False
        if self._queue.runs_serially and (figures.ready or figures.in_hand):
            return True
        return self._broker.unfinished(name, [self._previous_id]).state_of(self._previous_id) is RunState.UNFINISHED


class _AdminSchedules:
    """The schedules in Django's database, whose handler a worker runs at each of ``ticks``."""

    def __init__(self, broker: MemoryBroker, queue: str, ticks: ScheduleTimes) -> None:
        self._broker = broker
        self._queue = queue
        self._ticks = ticks
        self._ticked_at = -math.inf
        self._tick_at = math.inf

    def start_due(self, now: float, changed_at: float) -> float:
        if now < self._tick_at:  # A job or the test may have changed the schedules.
            self._tick_at = self._find_next_tick(changed_at)
        if now >= self._tick_at:
            _put_tick(self._broker, self._queue, _to_datetime(now), {})
            self._ticked_at = now
            self._tick_at = math.inf
        return self._tick_at

    def _find_next_tick(self, changed_at: float) -> float:
        times = self._read_next_times()
        tick_at = min((due for due in times if due > self._ticked_at), default=math.inf)
        has_waiting = any(due <= self._ticked_at for due in times)  # The last tick has left a schedule due.
        if has_waiting and changed_at >= self._ticked_at:
            return min(tick_at, self._ticks.after(_to_datetime(changed_at)).timestamp())
        return tick_at

    def _read_next_times(self) -> list[float]:
        from postroom.django.schedules.models import Schedule

        try:
            times = list(Schedule._default_manager.filter(enabled=True).values_list("next", flat=True))
        except AssertionError, RuntimeError:  # SimpleTestCase or pytest-django denies this test the database.
            return []
        return [due.timestamp() for due in times]


class _RunTimeSchedules:
    """The schedules of ``Schedules``, whose jobs a sweep enqueues."""

    def __init__(self) -> None:
        self._swept_at = -math.inf

    def start_due(self, now: float, changed_at: float) -> float:
        store = ScheduleStore()
        active = store.due(ScheduleState.ACTIVE, FOR_EVER, 1)
        stalled_schedules = store.due(ScheduleState.STALLED, changed_at + RETRY_INTERVAL, 1)
        times = [schedule.next.timestamp() for schedule, _ in active if schedule.next is not None]
        times += [schedule.retry_at for schedule, _ in stalled_schedules if schedule.retry_at is not None]
        sweep_at = min(times, default=math.inf)
        if now < sweep_at:
            return sweep_at
        if now > self._swept_at:  # Otherwise the sweep has failed, or its queue is paused.
            self._swept_at = now
            queue_json_publish(SCHEDULES, ScheduleEvent("sweep"), outbox=False)
        return math.inf


def _put_tick(broker: MemoryBroker, queue: str, due: datetime, headers: Headers) -> str:
    """Adds a tick to its queue, and returns its id. ``published`` does not list it."""
    message = Message(tick_id(queue, due), to_json(Tick(due)), headers, broker.clock())
    broker.put(queue, [message], delay=0)
    return message.id


def _to_datetime(moment: float) -> datetime:
    return datetime.fromtimestamp(moment, UTC)
