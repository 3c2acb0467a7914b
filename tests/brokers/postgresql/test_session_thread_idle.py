"""Tests how much traffic an idle consumer causes, because some hosts charge for it."""

import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.postgresql import poll, session_thread
from postroom.brokers.questions import ReportQuestion
from testbed.pgbouncer import PgBouncer
from testbed.proxy import Proxy
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import PostgreSQL, messages

pytestmark = [pytest.mark.postgres, pytest.mark.medium]


@pytest.fixture
def polls(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Records for each poll in how many seconds the next is due, because a busy machine scatters the actual times."""
    intervals: list[float] = []
    original = session_thread.PostgreSQLThread._poll

    def recording(self, connection):
        began = time.monotonic()
        original(self, connection)
        intervals.append(self._poll_timer.at - began)

    monkeypatch.setattr(session_thread.PostgreSQLThread, "_poll", recording)
    return intervals


@pytest.fixture
def proxy(bouncer: PgBouncer) -> Iterator[Proxy]:
    with closing(Proxy(bouncer.port)) as proxy:
        yield proxy


@pytest.fixture
def pooled(site: PostgreSQL, bouncer: PgBouncer, proxy: Proxy) -> Iterator[Consumer]:
    url = proxy.through(bouncer.address(site.database, site.database))
    with closing(Consumer(connect(url))) as consumer:
        yield consumer


def test_a_poll_does_not_grow_with_the_queues(
    polls: list[float], pooled: Consumer, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(poll, "POLL_INTERVAL", 0.1)
    for number in range(15):
        pooled.subscribe(f"plain-{number}", 1)
        pooled.subscribe_ordered(f"ordered-{number}", 1)

    def bytes_for_each_poll() -> float:
        received = bytearray()
        proxy.down.tap, before = received.extend, len(polls)
        eventually(lambda: len(polls) >= before + 10)
        return len(received) / (len(polls) - before)

    eventually(lambda: len(polls) > 10)
    eventually(lambda: bytes_for_each_poll() < 1200, bytes_for_each_poll)


def test_behind_a_pooler_polls_are_frequent_only_while_busy(
    polls: list[float], pooled: Consumer, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(poll, "POLL_SHARE", 0.5)
    pooled.subscribe(queue, 10)
    eventually(lambda: polls and polls[-1] > 0.8, lambda: polls)
    broker.publish(queue, messages(1), 0, 30)
    held = pooled.next(queue, 1)
    polls.clear()
    eventually(lambda: len(polls) >= 20)
    assert sorted(polls)[-3] < 0.2
    pooled.ack(held)
    eventually(lambda: polls[-1] > 0.8, lambda: polls)


def test_an_idle_consumer_behind_a_pooler_gets_time_to_answer(
    polls: list[float], pooled: Consumer, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(poll, "POLL_SHARE", 1000.0)
    pooled.subscribe(queue, 10)
    eventually(lambda: polls and polls[-1] > 0.8, lambda: polls)
    answers: list[object] = []
    broker.ask(ReportQuestion([queue]), 0.4, lambda _, answer: bool(answers.append(answer)))
    assert answers == [[]]
