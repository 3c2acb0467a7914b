"""An event that waits in its line is no backlog until it is due, for the figures and for an autoscaler."""

import time

import pytest

from postroom.base.policy.key_rules import KeyRules
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from testbed.waiting import eventually
from tests.brokers.conformance.unique_events import await_backlog, retry_in_an_hour, subscribed, unique

DAY = 86400


@pytest.fixture(autouse=True)
def only_with_lines(broker):
    if not broker.keeps_lines:
        pytest.skip("the broker stores such events as delayed")


def publish(broker, queue, count, delay=None, key=h.LIMIT_KEY):
    """Publishes events with keys of their own. Those with a delay were made a day ago."""
    now = time.time()
    headers = {h.UNIQUE_BY: "user"} | ({} if delay is None else {h.NOT_BEFORE: now + delay})
    published = now if delay is None else now - DAY
    broker.publish(
        queue, [Message(new_id(), b"{}", headers | {key: new_id()}, published) for _ in range(count)], 0, 60
    )


def expect(site, broker, queue, *, ready, delayed):
    figures = broker.figures(queue)
    assert (figures.ready, figures.delayed) == pytest.approx((ready, delayed), rel=0.05)
    assert figures.oldest < 600 if ready else figures.oldest is None
    query = broker.backlog_query([queue])
    if query is not None:
        assert int(site.server.value(query, site.database)) == ready


@pytest.mark.parametrize("key", [h.LIMIT_KEY, h.UNIQUE_KEY])
def test_an_event_counts_from_when_it_is_due_without_a_consumer(site, broker, queue, key):
    publish(broker, queue, 3, DAY, key)
    expect(site, broker, queue, ready=0, delayed=3)
    assert len(broker.peek_delayed(queue, 2)) == 2
    publish(broker, queue, 1, 0.1, key)
    eventually(lambda: broker.figures(queue).ready, "the event is due")
    expect(site, broker, queue, ready=1, delayed=3)
    publish(broker, queue, 2, key=key)
    expect(site, broker, queue, ready=3, delayed=3)
    assert broker.make_due(queue, lambda _: True) == 3
    expect(site, broker, queue, ready=6, delayed=0)


@pytest.mark.parametrize(("key", "rules"), [(h.LIMIT_KEY, unique()), (h.KEY, KeyRules(ordered=True))])
def test_a_retry_in_place_is_delayed_with_and_without_a_consumer(site, broker, queue, key, rules):
    publish(broker, queue, 1, key=key)
    consumer = subscribed(site, queue, rules)
    retry_in_an_hour(consumer, *consumer.next(queue, 1))
    await_backlog(consumer, queue, 1)
    expect(site, broker, queue, ready=0, delayed=1)
    consumer.close()
    expect(site, broker, queue, ready=0, delayed=1)


@pytest.mark.parametrize("value", ["soon", True, -1, 1e-300])
def test_an_event_with_a_senseless_due_time_is_ready(site, broker, queue, value):
    broker.publish(queue, [Message(new_id(), b"{}", {h.NOT_BEFORE: value}, time.time())], 0, 30)
    expect(site, broker, queue, ready=1, delayed=0)


@pytest.mark.slow
@pytest.mark.parametrize("key", [h.LIMIT_KEY, h.UNIQUE_KEY])
def test_few_ready_events_are_counted_exactly_behind_many_reminders(site, broker, queue, key):
    publish(broker, queue, 110_000, DAY, key)
    expect(site, broker, queue, ready=0, delayed=110_000)
    publish(broker, queue, 2, key=key)
    publish(broker, queue, 1, -1, key)
    expect(site, broker, queue, ready=3, delayed=110_000)
    publish(broker, queue, 30_000, -1, key)
    expect(site, broker, queue, ready=30_003, delayed=110_000)
