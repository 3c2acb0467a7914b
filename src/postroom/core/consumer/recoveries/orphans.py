"""Finds out what became of a redelivered event whose start was recorded, before it is declared lost.

The broker redelivers such an *orphan* both when its consumer has died and when it has only lost its connection, and
the event is still running. So a consumer that reconnects appends to a stream which of these events it still runs, and
how the others have ended. The consumer that holds the orphan reads the stream, and carries out the verdict that it
finds there. Only after ``LOST_AFTER`` seconds without a report does it count a crash.

The stream has no payloads and no error messages, because ``erase`` cannot reach it.
"""

import asyncio
import hashlib
import logging
import math
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.policy.verdict import AckVerdict, BuryVerdict, RescheduleVerdict, Verdict
from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.message import Headers
from postroom.base.wire.stream import RECENT_SUFFIX, STREAM_RETENTION
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import DecodedEntry, TypedStream
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.queue_selection import abbreviate_names
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import describe_event
from postroom.core.consumer.state.in_flight import (
    MAX_REMEMBERED,
    DetachedEvent,
    EventIdentity,
    InFlightEvent,
    InFlightEvents,
    identify_event,
)
from postroom.errors import PostroomError

log = logging.getLogger("postroom")

STREAM: Final = "postroom.orphans" + RECENT_SUFFIX  # restricted accounts on RabbitMQ may read names with this prefix
LOST_AFTER: Final = 60.0  # seconds without a report, counted while the consumer that holds the orphan is connected
HEARTBEAT_INTERVAL: Final = 10.0
REPORT_INTERVAL: Final = 1.0
CHECK_INTERVAL: Final = 0.5
PUBLISH_TIMEOUT: Final = 5.0
MAX_VERDICTS: Final = 200_000  # verdicts that a reader keeps
_REPORTED_HEADERS: Final = (
    h.ATTEMPTS,
    h.CRASHES,
    h.TIMEOUT_KILLS,
    h.LAST_CRASH,
    h.FAILED_STEP,
    h.FIRST_FAILED,
    h.DIED,
    h.HOST,
    h.BURYING,
    h.UNRECORDED,
)


class OrphanReport(Struct, omit_defaults=True):
    """An entry of the stream, in which a consumer reports on events. It names them by their ``_digest``.

    Attributes:
        orphaned: The deliveries that have arrived at the consumer as orphans.
        running: The events that still run there.
        done: The events that must be acknowledged.
        buried: The events that must be buried, each with the headers that its verdict changes.
        rescheduled: The deliveries that must run again, likewise with their headers.
    """

    orphaned: list[str] = []
    running: list[str] = []
    done: list[str] = []
    buried: dict[str, Headers] = {}
    rescheduled: dict[str, Headers] = {}


class OrphanReporter:
    """Reports on the events whose deliveries this consumer has lost, if their queue ``records_starts``."""

    def __init__(
        self,
        broker: Broker,
        in_flight: InFlightEvents,
        queues: Mapping[str, QueueState],
        is_connected: Callable[[], bool],
    ) -> None:
        self._broker = broker
        self._in_flight = in_flight
        self._queues = queues
        self._is_connected = is_connected
        self._tasks = BackgroundTasks()
        self._reported_events: dict[EventIdentity, DetachedEvent] = {}
        self._reported_at = -math.inf
        self._orphan_digests: list[str] = []  # the digests of orphans that are not reported yet
        self._is_failing = False

    def report_arrival(self, orphans: list[InFlightEvent]) -> None:
        """Reports that these deliveries are orphans, in case this consumer loses them before it has their verdict."""
        if len(self._orphan_digests) < MAX_REMEMBERED:
            self._orphan_digests += [
                _digest(identify_event(orphan.delivery), orphan.delivery.returns) for orphan in orphans
            ]
        self.start()

    def start(self) -> None:
        """Starts reporting, until none of the events is running any more."""
        if all(task.done() for task in self._tasks.running) and self._broker.other_processes:
            self._tasks.start(self._keep_reporting())

    async def finish(self) -> None:
        """Makes one last attempt to report, if anything is left."""
        if self._tasks.running:
            self._tasks.cancel()
            await self._report(self._find_detached_events())

    async def _keep_reporting(self) -> None:
        while True:
            events = self._find_detached_events()
            is_any_running = any(event.verdict is None for event in events.values())
            if not is_any_running and not self._has_news(events):
                return
            await self._report(events)
            await asyncio.sleep(REPORT_INTERVAL)

    def _has_news(self, events: dict[EventIdentity, DetachedEvent]) -> bool:
        return bool(self._orphan_digests) or events != self._reported_events

    def _find_detached_events(self) -> dict[EventIdentity, DetachedEvent]:
        queues = {queue.name for queue in self._queues.values() if queue.declaration.policy.records_starts}
        return self._in_flight.find_detached(queues) if queues else {}

    async def _report(self, events: dict[EventIdentity, DetachedEvent]) -> None:
        """Reports the running events and the new verdicts, if anything has changed or a heartbeat is due."""
        if not self._is_connected():  # Only the reconnection tells whether the outcomes are stale.
            return
        now = time.monotonic()
        if not self._has_news(events) and now < self._reported_at + HEARTBEAT_INTERVAL:
            return
        report = OrphanReport(orphaned=list(self._orphan_digests))
        for identity, event in events.items():
            if event.verdict is None:
                report.running.append(_digest(identity))
            elif event == self._reported_events.get(identity):
                continue
            elif isinstance(event.verdict, AckVerdict):
                report.done.append(_digest(identity))
            elif isinstance(event.verdict, BuryVerdict):
                report.buried[_digest(identity)] = _without_texts(event.verdict.headers)
            else:
                report.rescheduled[_digest(identity, event.returns + 1)] = _without_texts(event.verdict.headers)
        if report != OrphanReport():
            is_published = await self._publish(report)
            if not is_published:
                return
        self._reported_events = events
        self._reported_at = now
        del self._orphan_digests[: len(report.orphaned)]

    async def _publish(self, report: OrphanReport) -> bool:
        try:
            await asyncio.to_thread(TypedStream(self._broker, STREAM, OrphanReport).append, report, PUBLISH_TIMEOUT)
        except PostroomError as error:
            if not self._is_failing:
                text = (
                    "the list of running tasks (%s) cannot be written, so other workers may treat this worker's "
                    "tasks as lost. Postroom keeps trying. Reason: %s"
                )
                log.warning(text, STREAM, error)
            self._is_failing = True
            return False
        self._is_failing = False
        return True


class Orphans:
    """Holds orphans in ``Recovery.undecided`` until the stream has their verdict, or they count as lost."""

    def __init__(self, broker: Broker, settlement: Settlement, queues: Mapping[str, QueueState]) -> None:
        self._broker = broker
        self._settlement = settlement
        self._queues = queues
        self._tasks = BackgroundTasks()
        self._watch_task: asyncio.Task[None] | None = None
        # The digests of events that were reported as running since the last check.
        self._running_digests: set[str] = set()
        self._verdicts: OrderedDict[str, Verdict] = OrderedDict()
        self._orphan_digests: OrderedDict[str, None] = OrderedDict()

    def add(self, events: list[InFlightEvent], queue: QueueState) -> None:
        log.warning(
            "%s may still run in a worker that has lost its connection. To avoid a second run, this worker waits up "
            "to %g s for the other worker's report",
            abbreviate_names([describe_event(event.delivery) for event in events]),
            LOST_AFTER,
        )
        queue.recovery.add_undecided(events)
        if self._watch_task is None or self._watch_task.done():
            self._watch_task = self._tasks.start(self._watch())

    async def close(self) -> None:
        self._tasks.cancel()
        await self._tasks.wait(PUBLISH_TIMEOUT)

    async def _watch(self) -> None:
        reader_task = self._tasks.start(self._follow())
        while any(queue.recovery.undecided for queue in self._queues.values()):
            await asyncio.sleep(CHECK_INTERVAL)
            for queue in self._queues.values():
                for event in list(queue.recovery.undecided):
                    self._check(event, queue)
            self._running_digests.clear()
        reader_task.cancel()
        self._verdicts.clear()
        self._orphan_digests.clear()

    def _find_verdict(self, identity: EventIdentity, returns: int) -> Verdict | None:
        """Returns the reported verdict for a delivery. That for an earlier delivery holds too if that one was an
        orphan, because then no consumer can have started the event since."""
        earlier_keys = [_digest(identity, number) for number in range(returns)]
        orphaned_keys = [key for key in earlier_keys if key in self._orphan_digests]
        for key in (_digest(identity), _digest(identity, returns), *reversed(orphaned_keys)):
            if key in self._verdicts:
                return self._verdicts[key]
        return None

    def _check(self, event: InFlightEvent, queue: QueueState) -> None:
        """Settles the orphan if its verdict has been reported, or if no report has come for too long."""
        identity = identify_event(event.delivery)
        verdict = self._find_verdict(identity, event.delivery.returns)
        if verdict is not None:
            queue.recovery.note_decided(event)
            self._settlement.apply_reported_verdict(event, _restore_headers(event, verdict))
        elif _digest(identity) in self._running_digests:
            queue.recovery.note_sign_of_life(event)
        elif time.monotonic() - queue.recovery.undecided[event] >= LOST_AFTER:
            queue.recovery.note_decided(event)
            log.warning(
                "job %s counts as lost, because no worker has reported it for %g s. Its worker has probably died, so "
                "Postroom treats this as a crash of the job",
                describe_event(event.delivery),
                LOST_AFTER,
            )
            self._settlement.settle_crash(event, ExitCause(ExitKind.CONSUMER_DIED))

    async def _follow(self) -> None:
        while True:
            try:
                await TypedStream(self._broker, STREAM, OrphanReport).follow(self._on_report, STREAM_RETENTION)
            except PostroomError as error:
                log.warning(
                    "the list of running tasks (%s) cannot be read, so tasks that still run in a disconnected worker "
                    "may be counted as crashed. Postroom keeps trying, and no action is needed. Reason: %s",
                    STREAM,
                    error,
                )
            await asyncio.sleep(HEARTBEAT_INTERVAL)

    def _on_report(self, record: DecodedEntry[OrphanReport]) -> None:
        report = record.value
        self._running_digests.update(report.running)
        self._orphan_digests.update(dict.fromkeys(report.orphaned))
        self._verdicts.update(dict.fromkeys(report.done, AckVerdict()))
        self._verdicts.update({key: BuryVerdict(headers) for key, headers in report.buried.items()})
        self._verdicts.update({key: RescheduleVerdict(headers, 0.0) for key, headers in report.rescheduled.items()})
        for cache in (self._verdicts, self._orphan_digests):
            while len(cache) > MAX_VERDICTS:
                cache.popitem(last=False)


def _digest(identity: EventIdentity, returns: int | None = None) -> str:
    """Returns a short name for an event, or with ``returns`` for one of its deliveries. The verdict to run an event
    again holds only for the next delivery: if the record of its start was lost, that consumer may have started it."""
    return hashlib.blake2b(ascii((*identity, returns)).encode(), digest_size=8).hexdigest()


def _without_texts(headers: Headers) -> Headers:
    """Returns the headers that a report may have. Of an exception, only its type is left."""
    safe_headers: Headers = {name: headers[name] for name in _REPORTED_HEADERS if name in headers}
    if h.LAST_ERROR in headers:
        safe_headers[h.LAST_ERROR] = ErrorInfo.from_stored(h.text(headers, h.LAST_ERROR)).without_details()
    return safe_headers


def _restore_headers(event: InFlightEvent, verdict: Verdict) -> Verdict:
    """Completes a reported verdict with the event's own headers, which a report leaves out."""
    if isinstance(verdict, AckVerdict):
        return verdict
    headers = h.rescheduled(event.delivery.message.headers) | verdict.headers
    if h.DIED in headers:
        host = h.text(headers, h.HOST)
        headers[h.REASON] = f"it failed on {host} after that worker had lost its connection; its log has the error"
    return msgspec.structs.replace(verdict, headers=headers)
