"""A poll finds the events that no notification has announced, also in a queue that has long been at rest."""

import pytest

from postroom.brokers.postgresql import indexes, poll, session_thread
from postroom.brokers.postgresql.namespace import SESSION_LOCKS, within
from postroom.brokers.postgresql.sweep import Sweep
from testbed.waiting import eventually
from tests.brokers.conformance.site import ids, message, new_queue

pytestmark = pytest.mark.postgres


@pytest.fixture
def threads(monkeypatch):
    """The sessions' threads, which poll often and never sweep."""
    threads = {}
    monkeypatch.setattr(poll, "POLL_INTERVAL", 0.02)
    monkeypatch.setattr(Sweep, "run", lambda *_: set())
    original = session_thread.PostgreSQLThread._poll

    def recording(thread, connection):
        original(thread, connection)
        threads[thread] = None

    monkeypatch.setattr(session_thread.PostgreSQLThread, "_poll", recording)
    return threads


def insert(lane, count=1):
    return f"INSERT INTO postroom.events (lane, id, body) SELECT '{lane}', 'it', '1' FROM generate_series(1, {count})"


@pytest.mark.medium
@pytest.mark.parametrize("situation", ["usual", "beside a burst", "without the index"])
def test_an_unannounced_event_is_delivered(site, broker, queue, threads, situation, monkeypatch):
    broker.declare(queue)
    if situation == "without the index":
        monkeypatch.setattr(indexes, "build_in_background", lambda connection: None)
        site.server.execute("DROP INDEX postroom.events_by_arrival", site.database)
    burst = insert("other", 3 * poll.ARRIVALS_PER_QUEUE if situation == "beside a burst" else 0)
    consumer = site.consumer()
    consumer.subscribe(queue, 10)
    eventually(lambda: broker.figures(queue).consumers)
    for lane in (queue, f"{queue}#!", f"{queue}#3"):
        eventually(lambda: threads and not any(list(thread._subscriptions.active()) for thread in threads))
        site.server.execute(f"{burst}; {insert(lane)}", site.database)
        deliveries = consumer.next(queue, 1)
        assert ids(deliveries) == ["it"]
        consumer.ack(deliveries)


@pytest.mark.medium
def test_a_due_event_does_not_wait_for_a_leader_that_hangs(site, broker, queue, threads):
    broker.declare(new_queue())
    oldest = "INSERT INTO postroom.sessions VALUES (1, 1e12, true, 'hangs')"
    with site.server._connect(site.database, autocommit=True) as leader:
        leader.execute(within(f"SELECT pg_advisory_lock({SESSION_LOCKS}, 1); {oldest}", "postroom"))
        consumer = site.consumer()
        consumer.subscribe(queue, 1)
        broker.publish(queue, [event := message()], 0.05, 30)
        assert ids(consumer.next(queue, 1)) == [event.id]
        assert not any(thread._promoter.is_leader for thread in threads)
