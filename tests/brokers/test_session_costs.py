"""A session attends only to the queues that have work, and only the session that is concerned wakes up."""

import threading
from collections import Counter

import pytest

from postroom.base.policy.report import HeldEventReport
from postroom.brokers.postgresql import poll, promoter
from postroom.brokers.postgresql import session_thread as postgresql
from postroom.brokers.questions import ReportQuestion
from postroom.brokers.sqlite import liveness
from postroom.brokers.sqlite import session_thread as sqlite
from testbed.waiting import eventually
from tests.brokers.conformance.site import PostgreSQL, SQLite, message, new_queue
from tests.executed_lines import ExecutedLines


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)])
def site(request):
    site = SQLite() if request.param == "sqlite" else PostgreSQL(request.getfixturevalue("postgres_server"))
    yield site
    site.end()


@pytest.fixture
def calls(monkeypatch):
    """Counts the polls and the turns of each session's thread."""
    calls = {"_poll": Counter(), "_turn": Counter(), "promote": Counter()}

    def count(kind, name):
        method = getattr(kind, name)

        def counting(thread, *arguments, **options):
            calls[name][thread] += 1
            method(thread, *arguments, **options)

        monkeypatch.setattr(kind, name, counting)

    for kind in (sqlite.SQLiteThread, postgresql.PostgreSQLThread):
        count(kind, "_poll")
        count(kind, "_turn")
    count(promoter.Promoter, "promote")
    return calls


def poll_every(seconds, monkeypatch):
    monkeypatch.setattr(poll, "POLL_INTERVAL", seconds)
    monkeypatch.setattr(liveness, "PROBE_INTERVAL", seconds)


def wait_for_polls(calls, count):
    wanted = calls["_poll"].total() + count
    eventually(lambda: calls["_poll"].total() >= wanted)


def test_a_job_and_a_poll_cost_the_same_beside_ten_times_the_queues(site, calls, monkeypatch):
    poll_every(0.02, monkeypatch)
    broker, busy = site.broker(), new_queue()
    lines, previous = ExecutedLines("brokers"), threading.gettrace()
    threading.settrace(lines)
    try:
        consumer = site.consumer()
    finally:
        threading.settrace(previous)
    consumer.subscribe(busy, 1)

    def cost_of_three_jobs():
        before = lines.count
        for _ in range(3):
            broker.publish(busy, [message()], 0, 30)
            consumer.ack(consumer.next(busy, 1))
            wait_for_polls(calls, 1)
        return lines.count - before

    def cost_with(more_queues):
        for number in range(more_queues):
            if number % 5:
                consumer.subscribe(new_queue(), 1)
            else:
                consumer.subscribe_ordered(new_queue(), 1)
        wait_for_polls(calls, 2)
        (thread,) = calls["_poll"]
        latest = calls["_poll"].total() + 200
        eventually(lambda: not thread._subscriptions._active or calls["_poll"].total() > latest)
        assert calls["_poll"].total() <= latest, "the subscriptions do not come to rest"
        # A stalled round polls more often, which can only add lines.
        return min(cost_of_three_jobs() for _ in range(5))

    few = cost_with(10)
    assert 0 < cost_with(90) <= 1.5 * few


@pytest.fixture
def fleet(site, calls, monkeypatch):
    """Four consumers of one queue, which poll only when they are told to. Each has room for two events, because a
    full one that is called passes the call on to all. The one that makes an event ready may have claimed it by
    then."""
    poll_every(3600.0, monkeypatch)
    queue = new_queue()
    consumers = [site.consumer() for _ in range(4)]
    for consumer in consumers:
        consumer.subscribe(queue, 2)
    eventually(lambda: site.broker().figures(queue).consumers == 4)
    settle(site.broker())
    return queue, consumers


def settle(broker):
    """Returns when each session has handled the notifications so far, because it has answered a later one."""
    for _ in range(2):
        broker.ask(ReportQuestion([]), 30, lambda *_: False)


def test_a_question_about_an_event_wakes_only_its_holder(site, calls, fleet):
    queue, consumers = fleet
    broker = site.broker()
    broker.publish(queue, [event := message()], 0, 30)
    progress = HeldEventReport(running=True, attempt=1, error="", progress=None)
    for consumer in consumers:
        consumer.answers[queue, event.id] = progress
    eventually(lambda: any(consumer.rest() for consumer in consumers))
    settle(broker)
    calls["_poll"].clear()
    for _ in range(3):
        assert broker.look_in_hand(queue, event.id) == progress
    assert len(calls["_poll"]) <= 1


def finish(consumer):
    deliveries = consumer.rest()
    consumer.ack(deliveries)
    return deliveries


def test_a_short_delay_wakes_no_herd(site, calls, fleet):
    queue, consumers = fleet
    site.broker().publish(queue, [message()], 0, 30)  # A lane's first claim cannot tell that nothing is left.
    eventually(lambda: any(map(finish, consumers)))
    eventually(lambda: site.broker().figures(queue).in_hand == 0)  # The acknowledgement takes a turn too.
    settle(site.broker())
    for counts in calls.values():
        counts.clear()
    site.broker().publish(queue, [message()], 0.1, 30)
    eventually(lambda: any(consumer.rest() for consumer in consumers))
    assert len(calls["promote"]) <= 1
    assert len(calls["_poll"]) <= 1
    assert len(calls["_turn"]) <= 2  # the one that makes it ready, and the one that is called
