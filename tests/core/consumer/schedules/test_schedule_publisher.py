"""The schedule of one queue."""

import asyncio
import json
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.brokers.memory import MemoryBroker
from postroom.brokers.typed_stream import TypedStream
from postroom.core.consumer.schedules import wall_clock
from postroom.core.consumer.schedules.schedule_publisher import (
    ScheduledQueue,
    ScheduleRecord,
    ScheduleRecordKind,
    schedule_stream_name,
)
from testbed.waiting import TIMEOUT
from tests.brokers.conformance.site import messages


class FaultyBroker(MemoryBroker):
    """Raises what no broker should raise, once."""

    faults = 1

    def newest(self, stream: str) -> Any:
        if self.faults:
            self.faults -= 1
            raise KeyError("a bug")
        return super().newest(stream)


@pytest.mark.slow
def test_a_schedule_starts_over_after_an_unexpected_exception(caplog: pytest.LogCaptureFixture) -> None:
    asyncio.run(_until_it_has_published())
    assert "report: its schedule has failed with the error below. Postroom restarts" in caplog.text


async def _until_it_has_published() -> None:
    await _publish_with(FaultyBroker(), ScheduleTimes(seconds=0.2))


@pytest.mark.slow
def test_a_restored_schedule_does_not_catch_up_on_its_absence(caplog: pytest.LogCaptureFixture) -> None:
    asyncio.run(_replace_and_return())
    assert "another worker" not in caplog.text


async def _replace_and_return() -> None:
    broker = MemoryBroker()
    often, rarely = (ScheduleTimes(seconds=seconds, missed="all") for seconds in (0.2, 0.5))
    for schedule in (often, rarely):
        await _publish_with(broker, schedule)
    await asyncio.sleep(0.5)
    returned = datetime.now(UTC)
    broker.purge("report")
    await _publish_with(broker, often)
    first = json.loads(broker.peek("report", 1)[0].body)
    assert datetime.fromisoformat(first["due"]) > returned


@pytest.mark.medium
def test_consumers_that_disagree_about_a_schedule_say_so_once(caplog: pytest.LogCaptureFixture) -> None:
    asyncio.run(_disagree(caplog))
    assert caplog.text.count("report: another worker has the schedule 'every 0.3s'") == 1


async def _disagree(caplog: pytest.LogCaptureFixture) -> None:
    broker = MemoryBroker("memory://disagreeing")
    running = asyncio.create_task(ScheduledQueue(broker, "report", ScheduleTimes(seconds=0.2)).run())
    await _until_published(broker)
    other = asyncio.create_task(ScheduledQueue(broker, "report", ScheduleTimes(seconds=0.3)).run())
    async with asyncio.timeout(TIMEOUT):
        while "has the schedule 'every 0.3s'" not in caplog.text:
            await _until_published(broker)
    for _ in range(4):
        await _until_published(broker)
    for task in (running, other):
        task.cancel()
    await asyncio.gather(running, other, return_exceptions=True)


def test_a_schedule_begins_in_a_broker_that_has_been_used_for_long() -> None:
    """SQLite numbers the entries of all streams together, as this one does."""
    broker = MemoryBroker("memory://used")
    broker.publish("other.stream", messages(500), 0, TIMEOUT)
    asyncio.run(_publish_with(broker, ScheduleTimes(seconds=0.2)))


async def _publish_with(broker: MemoryBroker, schedule: ScheduleTimes) -> None:
    running = asyncio.create_task(ScheduledQueue(broker, "report", schedule).run())
    await _until_published(broker)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


async def _until_published(broker: MemoryBroker) -> None:
    before = broker.figures("report").ready
    async with asyncio.timeout(TIMEOUT):
        while broker.figures("report").ready == before:
            await asyncio.sleep(0.05)


def test_a_doubtful_schedule_is_logged_at_the_start(caplog: pytest.LogCaptureFixture) -> None:
    async def start() -> None:
        running = asyncio.create_task(
            ScheduledQueue(MemoryBroker(), "report", ScheduleTimes(cron="0 7 * * * *")).run()
        )
        await asyncio.sleep(0)
        running.cancel()

    asyncio.run(start())
    assert 'report: check its schedule. "0 7 * * * *" has six fields' in caplog.text


class CountingBroker(MemoryBroker):
    """Counts the reads of streams."""

    reads = 0

    def newest(self, stream):
        self.reads += 1
        return super().newest(stream)


def test_a_schedule_that_is_not_due_does_not_read_its_stream(monkeypatch):
    monkeypatch.setattr(wall_clock, "MAX_SLEEP", 0.001)
    broker = CountingBroker("memory://not-due")
    schedule = ScheduleTimes(seconds=3650 * 86400)
    # Another consumer has published the latest event, so this one stands by.
    stream = TypedStream(broker, schedule_stream_name("rare"), ScheduleRecord)
    now = datetime.now(UTC)
    stream.append(ScheduleRecord(ScheduleRecordKind.BEGIN, str(schedule), now - timedelta(days=365)), TIMEOUT)
    claim = stream.append(ScheduleRecord(ScheduleRecordKind.CLAIM, str(schedule), now), TIMEOUT)
    stream.append(ScheduleRecord(ScheduleRecordKind.DONE, str(schedule), now, of=claim), TIMEOUT)

    async def wait_beside_a_frequent_schedule():
        rare = ScheduledQueue(broker, "rare", schedule)
        running = asyncio.create_task(rare.run())
        async with asyncio.timeout(TIMEOUT):
            while not rare.has_caught_up:
                await asyncio.sleep(0.01)
        before = broker.reads
        await _publish_with(MemoryBroker("memory://frequent"), ScheduleTimes(seconds=0.1))
        running.cancel()
        return broker.reads - before

    assert asyncio.run(wait_beside_a_frequent_schedule()) == 0


class SlowBroker(MemoryBroker):
    """Needs half a second to create a stream."""

    created: datetime | None = None

    def newest(self, stream: str) -> Any:
        if self.created is None:
            time.sleep(0.5)
            self.created = datetime.now(UTC)
        return super().newest(stream)


def test_a_time_that_passes_while_the_stream_is_created_is_published() -> None:
    broker = SlowBroker("memory://slow-to-start")
    asyncio.run(_publish_with(broker, ScheduleTimes(seconds=0.2, missed="all")))
    first = json.loads(broker.peek("report", 1)[0].body)
    assert broker.created is not None
    assert datetime.fromisoformat(first["due"]) < broker.created
