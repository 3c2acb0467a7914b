"""Consumers poll during a flood of notifications, and listen again afterwards."""

import math
from collections import defaultdict

import pytest

from postroom.brokers.postgresql import notification_rate, poll, session_thread
from postroom.brokers.postgresql.connection import PostgreSQLConnection
from testbed.waiting import eventually
from tests.brokers.conformance.site import ids, message, new_queue

pytestmark = pytest.mark.postgres


@pytest.fixture
def crowd(site, broker, queue, monkeypatch):
    """Enough consumers of ``queue`` for polling. They poll only when they are notified or do not listen."""
    monkeypatch.setattr(poll, "POLL_INTERVAL", 3600.0)
    consumers = [site.consumer() for _ in range(notification_rate.MIN_SESSIONS)]
    for consumer in consumers:
        consumer.subscribe(queue, 100)
    eventually(lambda: broker.figures(queue).consumers == len(consumers))
    return consumers


def send_flood(site):
    site.server.execute("SELECT pg_notify('postroom', 'other' || n) FROM generate_series(1, 200) n", site.database)
    site.server.execute("NOTIFY postroom", site.database)  # an idle session switches only when it has work


@pytest.fixture
def switches(monkeypatch):
    """Records each LISTEN and UNLISTEN, which the server shows to no other session."""
    sent = []
    execute = PostgreSQLConnection.execute

    def recording(self, statement, values=()):
        rows = execute(self, statement, values)
        if "LISTEN" in statement:
            sent.append(statement.split()[0])
        return rows

    monkeypatch.setattr(PostgreSQLConnection, "execute", recording)
    return sent


def assert_delivered(broker, queue, consumers):
    broker.publish(queue, [event := message()], 0, 30)
    eventually(lambda: [each for consumer in consumers for each in ids(consumer.rest())].count(event.id) == 1)


@pytest.mark.medium
def test_events_and_pauses_arrive_while_nobody_listens(site, broker, queue, crowd, switches, monkeypatch):
    monkeypatch.setattr(notification_rate, "POLLING_PERIOD", 3600.0)
    send_flood(site)
    eventually(lambda: switches == ["UNLISTEN"] * len(crowd), lambda: switches)
    assert_delivered(broker, queue, crowd)
    broker.set_paused(queue, True)
    for consumer in crowd:
        consumer.wait_paused(queue)


@pytest.mark.slow
def test_consumers_listen_again_after_the_flood(site, broker, queue, crowd, switches, monkeypatch):
    monkeypatch.setattr(notification_rate, "POLLING_PERIOD", 1.0)
    eventually(lambda: switches or send_flood(site))
    eventually(lambda: switches.count("LISTEN") == switches.count("UNLISTEN"), lambda: switches)
    assert_delivered(broker, queue, crowd)


@pytest.mark.medium
def test_a_consumer_listens_if_one_of_its_queues_has_few_consumers(site, broker, queue, crowd, switches, monkeypatch):
    monkeypatch.setattr(notification_rate, "POLLING_PERIOD", 3600.0)
    send_flood(site)
    eventually(lambda: switches == ["UNLISTEN"] * len(crowd), lambda: switches)
    crowd[0].subscribe(own := new_queue(), 1)
    eventually(lambda: switches[len(crowd) :] == ["LISTEN"], lambda: switches)
    assert_delivered(broker, own, crowd)


@pytest.mark.medium
def test_each_consumer_polls_at_its_own_phase(site, crowd, switches, monkeypatch):
    """This compares the scheduled times, because a busy machine would scatter the actual ones anyway."""
    scheduled = defaultdict(list)
    original, interval = session_thread.PostgreSQLThread._poll, poll.FAST_POLL_INTERVAL

    def recording(self, connection):
        original(self, connection)
        if self._poll_timer.at:
            scheduled[self].append(self._poll_timer.at)

    def are_in_phase(first, second):
        return abs(math.remainder(first - second, interval)) < 1e-6

    monkeypatch.setattr(notification_rate, "POLLING_PERIOD", 3600.0)
    send_flood(site)
    eventually(lambda: switches == ["UNLISTEN"] * len(crowd), lambda: switches)
    monkeypatch.setattr(session_thread.PostgreSQLThread, "_poll", recording)
    eventually(lambda: sum(len(times) >= 3 for times in list(scheduled.values())) == len(crowd))
    assert all(are_in_phase(times[0], at) for times in scheduled.values() for at in times)
    first, *others = (times[0] for times in scheduled.values())
    assert sum(are_in_phase(first, other) for other in others) <= 1  # Two random phases may coincide.
