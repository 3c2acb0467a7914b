"""Tests the metrics that consumers report, and how a reader aggregates them."""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
import pytest

from postroom.base.policy.report import ConsumerReport
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message, new_id
from postroom.brokers.connect import connect
from postroom.brokers.memory import MemoryBroker
from postroom.brokers.session import Delivery
from postroom.core.consumer.recording import metrics, metrics_records
from postroom.errors import NotPublished
from postroom.operate.health.metrics import ALL_QUEUES, Interval, MetricsReader, percentile
from postroom.operate.health.periods import PERIODS
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage


@pytest.fixture(params=["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def stage(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Stage]:
    if request.param == "sqlite":
        url = f"sqlite:///{tmp_path}/postroom.db"
    else:
        url = request.getfixturevalue("rabbit_node").add_vhost(tmp_path.name)
    stage = Stage(tmp_path, url)
    yield stage
    stage.end()


@pytest.fixture
def start_reader(stage: Stage) -> Iterator[Callable[[], MetricsReader]]:
    """Starts a reader, as in another process."""
    readers = []

    def read() -> MetricsReader:
        readers.append(MetricsReader(connect(stage.url)))
        assert readers[-1].wait(TIMEOUT)
        return readers[-1]

    yield read
    for reader in readers:
        reader.close()


@pytest.mark.medium
def test_every_attempt_counts_once_over_two_consumers(
    stage: Stage, start_reader: Callable[[], MetricsReader]
) -> None:
    """A reader that was there from the beginning has the same numbers as one that comes later."""
    early = start_reader()
    assert early.today() == {}
    stage.publish("plain", *[{"n": n} for n in range(40)])
    stage.publish("plain", {"do": "drop"})
    stage.publish("plain", {"do": "bury"})
    stage.publish("plain", {"do": "fail", "n": 99})
    consumers = [stage.consumer("--queue", "plain") for _ in range(2)]
    stage.until(lambda: len(stage.ns()) == 40 and len(stage.dead("plain")) == 2)
    stage.until(lambda: stage.broker.figures("plain").consumers == 2)
    for consumer in consumers:
        assert stage.stop(consumer) == 0
    later = start_reader()
    counts = later.today()["plain"]
    assert (counts.consumed, counts.failed, counts.buried, counts.dropped, counts.died) == (40, 2, 2, 1, 0)
    assert counts.started >= 2
    assert sum(counts.durations) == 40
    assert 0 < counts.seconds < TIMEOUT
    stage.until(lambda: early.today() == later.today())
    assert sum(step.consumed for step in later.last_hour("plain")) == 40
    assert sum(step.buried for step in later.intervals("plain", PERIODS["day"])) == 2
    assert (len(later.last_hour("plain")), len(later.intervals("plain", PERIODS["day"]))) == (60, 96)


def test_unreadable_and_outdated_records_are_not_counted(
    stage: Stage,
    start_reader: Callable[[], MetricsReader],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    record = metrics_records.MetricsRecord("host", 1, time.time(), {"plain": metrics_records.Counts(5)})
    for body in (b'{"from": "the future"}', msgspec.json.encode(record)):
        stage.broker.publish(metrics_records.METRICS, [Message(new_id(), body, {}, time.time())], 0, TIMEOUT)
    history = start_reader()
    assert sum(step.consumed for step in history.intervals("plain", PERIODS["day"])) == 5
    assert "metrics.stream has entries that this version of Postroom cannot read" in caplog.text
    tomorrow = time.time() + 86400
    with monkeypatch.context() as patched:
        patched.setattr(time, "time", lambda: tomorrow)
        assert sum(step.consumed for step in history.intervals("plain", PERIODS["day"])) == 0


def test_the_wait_of_an_event_that_limits_have_put_off_counts() -> None:
    collector = metrics.Metrics()

    def consume(headers: Headers) -> None:
        collector.consumed([Delivery("q", Message(new_id(), b"{}", headers, time.time() - 50), 0, None)], 0.1)

    consume(h.rescheduled(h.rescheduled({}, put_off=1), put_off=2))
    assert collector.counts["q"].waited == pytest.approx(50, abs=1)
    consume(h.rescheduled({}, attempts=1))
    consume(h.for_requeue(h.rescheduled({}, put_off=1)))
    assert sum(collector.counts["q"].waits) == 1


def test_percentiles_use_coarse_buckets_for_records_without_timings() -> None:
    class ReleasedRecord(msgspec.Struct):
        host: str
        pid: int
        at: float
        queues: dict[str, metrics_records.Counts]

    collector, event = metrics.Metrics(), Delivery("q", Message(new_id(), b"{}", {}, time.time()), 0, None)
    for number, seconds in ((90, 0.04), (9, 1.2), (1, 5000.0)):
        collector.consumed([event] * number, seconds)
    new = msgspec.json.encode(collector.take_counts({"q": metrics_records.BacklogSample(3)}))
    released = msgspec.json.encode(msgspec.json.decode(new, type=ReleasedRecord))
    for body, bounds in ((new, [0.05, 1.5]), (released, [0.1, 3.0])):
        record = msgspec.json.decode(body, type=metrics_records.MetricsRecord)
        durations = Interval.from_counts(record.queues["q"], record.timings.get("q")).durations
        assert [percentile(durations, percent) for percent in (50, 99, 100)] == [*bounds, float("inf")]


def test_a_consumer_that_ends_no_event_records_its_backlog(
    stage: Stage, start_reader: Callable[[], MetricsReader], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics, "APPEND_INTERVAL", 0.01)
    stage.publish("plain", *[{"n": n} for n in range(7)])
    stuck, history = ConsumerReport("consumer", "plain", 99, 1, None, 0, 0, 2, None, None), start_reader()

    async def write() -> None:
        writer_task = asyncio.create_task(
            metrics.MetricsWriter(stage.broker, metrics.Metrics(), lambda: [stuck]).run()
        )
        async with asyncio.timeout(TIMEOUT):
            while not any(history.backlog("plain", PERIODS["hour"])):
                await asyncio.sleep(0.01)
        writer_task.cancel()

    asyncio.run(write())
    assert (
        set(history.backlog("plain", PERIODS["hour"])) == set(history.backlog("plain", PERIODS["day"])) == {None, 9}
    )


@pytest.mark.medium
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_the_events_of_a_running_batch_are_not_prefetched(stage: Stage) -> None:
    stage.publish("batch", *[{"do": "swallow"}] * 3)
    stage.consumer("--queue", "batch")
    stage.until(
        lambda: [(report.started, report.prefetched) for report in stage.broker.reports({"batch": 1}, 5)] == [(3, 0)]
    )


def test_an_idle_consumer_writes_no_record() -> None:
    assert metrics.Metrics().take_counts({"q": metrics_records.BacklogSample()}) is None


class UnavailableBroker(MemoryBroker):
    """Refuses to publish until ``is_available`` is set."""

    is_available = False

    def __init__(self) -> None:
        super().__init__(f"memory://{new_id()}")
        self.records: list[metrics_records.MetricsRecord] = []

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        if not self.is_available:
            raise NotPublished("it is away")
        if queue == metrics_records.METRICS:
            self.records += [
                msgspec.json.decode(message.body, type=metrics_records.MetricsRecord) for message in messages
            ]


def test_nothing_is_lost_while_the_broker_is_away(monkeypatch: pytest.MonkeyPatch) -> None:
    """One record waits, and what comes later is counted for the next one."""
    monkeypatch.setattr(metrics, "APPEND_INTERVAL", 0.01)
    broker, collector = UnavailableBroker(), metrics.Metrics()
    events = [Delivery("q", Message(new_id(), b"{}", {}, time.time()), 0, None) for _ in range(3)]

    async def consume() -> None:
        writer = metrics.MetricsWriter(broker, collector)
        writer_task = asyncio.create_task(writer.run())
        async with asyncio.timeout(TIMEOUT):
            collector.consumed(events[:1], 0.002)
            while collector.counts:
                await asyncio.sleep(0.01)
            collector.consumed(events[1:], 0.002)
            broker.is_available = True
            while not broker.records:
                await asyncio.sleep(0.01)
        writer_task.cancel()
        await writer.finish()

    asyncio.run(consume())
    assert sum(record.queues["q"].consumed for record in broker.records if record.queues) == 3


def test_an_idle_worker_reports_that_it_lives_and_that_it_stops(monkeypatch):
    monkeypatch.setattr(metrics, "APPEND_INTERVAL", 0.01)
    monkeypatch.setattr(metrics, "HEARTBEAT_INTERVAL", 0.05)
    broker = UnavailableBroker()
    broker.is_available = True

    async def idle():
        writer = metrics.MetricsWriter(broker, metrics.Metrics())
        writer_task = asyncio.create_task(writer.run())
        async with asyncio.timeout(TIMEOUT):
            while not broker.records:
                await asyncio.sleep(0.01)
        writer_task.cancel()
        await writer.finish()

    asyncio.run(idle())
    assert {record.stopped for record in broker.records} == {False, True}


def test_an_executor_of_many_queues_counts_only_for_a_few():
    collector, served = metrics.Metrics(), tuple(f"job{number}" for number in range(1000))
    collector.died[served] += 1
    collector.not_consumed(Delivery("job500", Message(new_id(), b"{}", {}, time.time()), 0, None), "failed")
    record = collector.take_counts()
    assert {queue: counts.died for queue, counts in record.queues.items()} == dict.fromkeys(
        [*served[: metrics.ALWAYS_COUNTED], "job500"], 1
    )


def test_a_record_ends_with_its_minute(monkeypatch):
    """Otherwise the jobs that a schedule starts on the minute would count in the bar before theirs."""
    broker, collector = UnavailableBroker(), metrics.Metrics()
    broker.is_available = True
    writer = metrics.MetricsWriter(broker, collector)
    event = Delivery("q", Message(new_id(), b"{}", {}, 0.0), 0, None)

    async def consume():
        monkeypatch.setattr(time, "time", lambda: 659.99)
        collector.consumed([event], 0.1)
        writer_task = asyncio.create_task(writer.run())
        async with asyncio.timeout(metrics.APPEND_INTERVAL - 1):
            while not broker.records:
                await asyncio.sleep(0.01)
        writer_task.cancel()
        monkeypatch.setattr(time, "time", lambda: 661.0)
        collector.consumed([event], 0.1)
        await writer.finish()

    asyncio.run(consume())
    assert (broker.records[0].at // 60, broker.records[-1].at // 60) == (10, 11)


def test_a_large_record_does_not_delay_the_next(monkeypatch):
    monkeypatch.setattr(metrics, "APPEND_INTERVAL", 0.01)
    broker, collector = UnavailableBroker(), metrics.Metrics()
    broker.is_available = True

    async def consume():
        writer_task = asyncio.create_task(metrics.MetricsWriter(broker, collector).run())
        async with asyncio.timeout(TIMEOUT):
            for minute in range(2):
                collector.minute = 0  # The next minute has begun.
                for number in range(300):
                    collector.consumed([Delivery(f"job{number}", Message(new_id(), b"{}", {}, 0.0), 0, None)], 0.1)
                while len(broker.records) <= minute:
                    await asyncio.sleep(0.01)
        writer_task.cancel()

    asyncio.run(consume())
    assert [len(record.queues) for record in broker.records] == [300, 300]


@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_records_with_and_without_timings_add_up(stage, start_reader):
    now = time.time()
    messages = []
    for age in (7200, 120):
        for pid in range(3):
            collector = metrics.Metrics()
            collector.consumed([Delivery("q", Message(new_id(), b"{}", {}, now), 0, None)] * 2, 0.04)
            record = msgspec.structs.replace(collector.take_counts(now=now - age), pid=pid, release="v1")
            if pid == 1:
                record.timings = {}
            messages.append(Message(new_id(), msgspec.json.encode(record), {}, now))
    stage.broker.publish(metrics_records.METRICS, messages, 0, TIMEOUT)
    history = start_reader()
    for queue in ("q", ALL_QUEUES):
        day = Interval.combined(history.intervals(queue, PERIODS["day"]))
        durations = {metrics_records.FINE_BOUNDS[bucket]: events for bucket, events in day.durations.items()}
        assert (day.consumed, day.starts, durations) == (12, 12, {0.05: 8, 0.1: 4})
        assert Interval.combined(history.last_hour(queue)).consumed == 6
        assert [counts.consumed for counts in history.hour_by_consumer([queue]).values()] == [2, 2, 2]
        (release,) = history.releases(queue)
        assert (release.consumed, round(release.latest - release.first)) == (12, 7080)
