"""Each kind of schedule, crossed with each state of its previous run."""

import asyncio
import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from msgspec import structs

from postroom import Drop, Retry, Run, Tick, flow, job
from postroom.base.policy.overlap import MAX_UNKNOWN
from postroom.base.schedules.schedule_header import until_next_run
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.tick_ids import tick_id
from postroom.brokers.reported_events import reported_unfinished
from postroom.brokers.typed_stream import TypedStream
from postroom.core.consumer.schedules.schedule_publisher import (
    ScheduledQueue,
    ScheduleRecord,
    ScheduleRecordKind,
    schedule_stream_name,
)
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker
from postroom.django.schedules.models import Schedule
from postroom.django.schedules.workers import publish_events
from postroom.extensions.results.results import results
from postroom.extensions.results.states import FlowState
from postroom.extensions.schedules import handler, periodic_flows
from postroom.extensions.schedules.previous_runs import PreviousRuns
from postroom.extensions.schedules.store import ScheduleStore, StoredSchedule
from testbed.waiting import TIMEOUT
from tests.brokers.conformance.consumer import Consumer

TIMES = ScheduleTimes(seconds=30)


class InCode:
    def __init__(self, queue, latest, is_flow):
        self.queue = queue
        self.is_flow = is_flow
        self.previous_id = tick_id(queue, latest)
        stream = TypedStream(broker(), schedule_stream_name(queue), ScheduleRecord)
        claim = stream.append(ScheduleRecord(ScheduleRecordKind.CLAIM, str(TIMES), latest, [latest]), TIMEOUT)
        stream.append(ScheduleRecord(ScheduleRecordKind.DONE, str(TIMES), latest, of=claim), TIMEOUT)
        self.due = TIMES.after(latest)

    def starts_a_run(self):
        if asyncio.run(self.is_waiting()):
            return False
        try:
            if self.is_flow:
                periodic_flows._wait_for_previous(self.queue, TIMES, tick_id(self.queue, self.due))
        except Retry:
            return False
        return True

    async def is_waiting(self):
        scheduled = ScheduledQueue(broker(), self.queue, TIMES)
        scheduled.forbids_overlap = True
        scheduled.is_serial = not self.is_flow
        await scheduled._begin()
        return await scheduled._publish_due(0)


class AtRunTime:
    def __init__(self, queue, latest, is_flow):
        self.latest = latest
        self.previous_id = tick_id("report", latest)
        ScheduleStore().swap(
            None,
            StoredSchedule(
                "report", queue, {}, 1, is_call=True, times=TIMES, next=TIMES.after(latest), latest=latest
            ),
        )

    def starts_a_run(self):
        store = ScheduleStore()
        now = datetime.now(UTC)
        handler._enqueue_batch(store, store.due(handler.ScheduleState.ACTIVE, time.time(), 1), now, PreviousRuns(now))
        assert not store.get("report").problem
        return store.get("report").latest != self.latest


class InDjango:
    def __init__(self, queue, latest, is_flow):
        self.latest = latest
        self.previous_id = Schedule.objects.create(name="report", queue=queue, payload={}, every="30s").event_id(
            latest
        )
        Schedule.objects.update(latest=latest, next=TIMES.after(latest))

    def starts_a_run(self):
        publish_events(Tick(datetime.now(UTC)))
        assert not Schedule.objects.get().problem
        return Schedule.objects.get().latest != self.latest


class Previous:
    """Its methods bring the previous run into a state."""

    def __init__(self, queue, event_id, room, monkeypatch, stack):
        self.queue = queue
        self.id = event_id
        self.room = room
        self.patch = partial(monkeypatch.setattr, broker())
        self.stack = stack
        self.body = b"{}"

    def ready(self, delay=0):
        broker().publish(self.queue, [Message(self.id, self.body, {}, time.time())], delay, TIMEOUT)

    def paused(self):
        self.ready()
        broker().pause(self.queue)

    def prefetched_or_running(self, others=0):
        broker().publish(self.queue, [Message(new_id(), b"{}", {}, time.time()) for _ in range(others)], 0, TIMEOUT)
        self.ready()
        self.consumer = self.stack.enter_context(closing(Consumer(broker())))
        return self.consumer.take(self.queue, others + 1)[-1]

    def beyond_a_report(self):
        self.prefetched_or_running(others=100)

    def retrying(self):
        delivery = self.prefetched_or_running()
        self.consumer.reschedule(delivery, {}, 600)

    def held(self):
        delivery = self.prefetched_or_running()
        self.consumer.hold(delivery, 600)
        self.consumer.give_back([delivery])

    def silent_worker(self):
        self.prefetched_or_running()
        self.patch("ask", lambda *_: None)

    def unknown(self):
        """The worker is silent, and the broker cannot look the event up."""
        self.silent_worker()
        figures = structs.replace(broker().figures(self.queue), in_hand=None)
        self.patch("all_figures", lambda _: {self.queue: figures})
        self.patch("unfinished", lambda queue, _: reported_unfinished(broker(), queue))

    def succeeded(self):
        self.ready()
        assert self.room.drain().done == 1

    def dropped(self):
        self.body = b'{"drops": true}'
        self.ready()
        assert self.room.drain().dropped == 1

    def dead(self):
        delivery = self.prefetched_or_running()
        self.consumer.bury(delivery, {})

    def cancelled(self):
        self.ready()
        broker().cancel(self.queue, self.id, running=False)

    def expired_or_lost(self):
        """The broker has deleted it, and nothing is recorded."""

    def flow_is(self, state):
        results(self.queue).set_own(self.id, state, "", b"{}")

    def flow_running(self):
        self.flow_is(FlowState.RUNNING)
        self.prefetched_or_running()

    def flow_sleeping(self):
        self.flow_is(FlowState.SLEEPING)
        self.ready(delay=600)

    def flow_waiting_for_a_signal_or_children(self):
        self.flow_is(FlowState.WAITING)

    def flow_without_its_event(self):
        self.flow_is(FlowState.RUNNING)

    def flow_done(self):
        self.flow_is(FlowState.DONE)

    def flow_dead(self):
        self.flow_is(FlowState.DEAD)

    def flow_cancelled(self):
        self.flow_is(FlowState.CANCELLED)


ALWAYS = (True, True)
FOR_A_WHILE = (True, False)
NEVER = (False, False)
WAITS = {
    Previous.ready: ALWAYS,
    Previous.paused: ALWAYS,
    Previous.prefetched_or_running: ALWAYS,
    Previous.beyond_a_report: ALWAYS,
    Previous.retrying: ALWAYS,
    Previous.held: ALWAYS,
    Previous.silent_worker: ALWAYS,
    Previous.unknown: FOR_A_WHILE,
    Previous.succeeded: NEVER,
    Previous.dropped: NEVER,
    Previous.dead: NEVER,
    Previous.cancelled: NEVER,
    Previous.expired_or_lost: NEVER,
    Previous.flow_running: ALWAYS,
    Previous.flow_sleeping: ALWAYS,
    Previous.flow_waiting_for_a_signal_or_children: ALWAYS,
    Previous.flow_without_its_event: FOR_A_WHILE,
    Previous.flow_done: NEVER,
    Previous.flow_dead: NEVER,
    Previous.flow_cancelled: NEVER,
}
"""Whether a schedule waits when its next run has just become due, and when that is long overdue."""


@pytest.mark.medium
@pytest.mark.parametrize("is_overdue", [False, True])
@pytest.mark.parametrize("state", WAITS, ids=lambda state: state.__name__)
@pytest.mark.parametrize("kind", [InCode, AtRunTime, InDjango])
def test_a_schedule_waits_until_its_previous_run_has_ended(postroom, db, monkeypatch, kind, state, is_overdue):
    def sync(drops: bool = False) -> None:
        if drops:
            raise Drop("not needed")

    def sync_in_steps(run: Run) -> None: ...

    queue = f"sync-{new_id().lower()}"
    is_flow = state.__name__.startswith("flow")
    latest = TIMES.after(datetime.now(UTC) - timedelta(seconds=60 + is_overdue * 2 * MAX_UNKNOWN))
    with ExitStack() as stack:
        stack.callback(runtime.swap, runtime.swap(runtime.current().copy()))
        if is_flow:
            flow(queue)(sync_in_steps)
        else:
            job(queue)(sync)
        schedule = kind(queue, latest, is_flow)
        state(Previous(queue, schedule.previous_id, postroom, monkeypatch, stack))
        assert schedule.starts_a_run() != WAITS[state][is_overdue]


@pytest.mark.parametrize("kind", [InCode, AtRunTime, InDjango])
def test_a_run_names_the_schedule_that_waits_for_it(postroom, db, django_capture_on_commit_callbacks, kind):
    def sync() -> None: ...

    queue = f"sync-{new_id().lower()}"
    with ExitStack() as stack:
        stack.callback(runtime.swap, runtime.swap(runtime.current().copy()))
        job(queue)(sync)
        schedule = kind(queue, TIMES.after(datetime.now(UTC) - timedelta(seconds=60)), is_flow=False)
        with django_capture_on_commit_callbacks(execute=True):
            assert schedule.starts_a_run()
        (run,) = broker().peek(queue, 1)
        assert until_next_run(run.headers, now=10) == 20
