"""In lines, a unique key owns its event in every state, and only a start uses up a rate."""

import time

import pytest

from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.states import CancelOutcome, EventState
from testbed.waiting import eventually
from tests.brokers.conformance.site import ids
from tests.brokers.conformance.unique_events import await_backlog, retry_in_an_hour, subscribed, unique

HOURLY = KeyRules(Throttle(interval=3600, by_key=True))


@pytest.fixture(autouse=True)
def only_with_lines(broker):
    if not broker.keeps_lines:
        pytest.skip("each consumer decides from the events that it holds")


def publish(broker, queue, keys, headers=None):
    common = {h.UNIQUE_BY: "page", **(headers or {})}
    messages = [Message(new_id(), b"{}", {h.LIMIT_KEY: key, **common}, time.time()) for key in keys]
    broker.publish(queue, messages, 0, 30)
    return ids(messages)


def outcomes(consumer, queue, count):
    """Acknowledges so many events, and returns for each id the one that has replaced it, or "ran"."""
    outcome_by_id = {}
    for _ in range(count):
        (delivery,) = consumer.next(queue, 1)
        consumer.ack([delivery])
        outcome_by_id[delivery.message.id] = delivery.replaced_by if delivery.is_duplicate else "ran"
    return outcome_by_id


def test_a_newer_event_replaces_one_that_awaits_its_retry(site, broker, queue):
    (old,) = publish(broker, queue, "a")
    consumer = subscribed(site, queue, unique())
    retry_in_an_hour(consumer, *consumer.next(queue, 1))
    await_backlog(consumer, queue, 1)
    (new,) = publish(broker, queue, "a")
    assert outcomes(consumer, queue, 2) == {old: new, new: "ran"}


@pytest.mark.parametrize("ending", ["retry", "return", "stop"])
def test_an_event_that_comes_back_gives_way_to_the_newer_one(site, broker, queue, ending):
    (old,) = publish(broker, queue, "a")
    consumer = subscribed(site, queue, unique())
    held = consumer.next(queue, 1)
    (new,) = publish(broker, queue, "a")
    await_backlog(consumer, queue, 1)
    if ending == "retry":
        retry_in_an_hour(consumer, *held)
    elif ending == "return":
        consumer.give_back(held)
    else:
        consumer.close()
        consumer = subscribed(site, queue, unique())
    assert outcomes(consumer, queue, 2) == {old: new, new: "ran"}


def test_an_expiring_event_is_merged_and_an_expired_one_displaces_none(site, broker, queue):
    first, second = publish(broker, queue, "aa", {h.DEADLINE: time.time() + 600})
    (expired,) = publish(broker, queue, "a", {h.DEADLINE: time.time() - 1})
    consumer = subscribed(site, queue, unique())
    assert outcomes(consumer, queue, 3) == {first: second, second: "ran", expired: second}


def test_each_duplicate_of_a_burst_names_the_event_that_is_kept(site, broker, queue):
    kept, *others = publish(broker, queue, "a" * 300)
    outcome_by_id = outcomes(subscribed(site, queue, unique(keep="first")), queue, 300)
    assert outcome_by_id == {kept: "ran"} | dict.fromkeys(others, kept)


def test_the_kept_event_gets_the_higher_priority(site, broker, queue):
    sent = publish(broker, queue, "abcd")
    consumer = subscribed(site, queue, unique(keep="first"), prefetch=1)
    held = consumer.next(queue, 1)
    (urgent,) = publish(broker, queue, "d", {h.URGENT: True})
    assert outcomes(consumer, queue, 1) == {urgent: sent[3]}
    consumer.ack(held)
    assert list(outcomes(consumer, queue, 3)) == [sent[3], sent[1], sent[2]]


@pytest.mark.parametrize("delays", [(0.3, 3600), (3600, 0.3), (0, 3600), (3600, 0), (3600, 0.3, 7200)])
def test_the_latest_of_delayed_events_starts_at_the_earliest_time(site, broker, queue, delays):
    began = time.time()
    events = [publish(broker, queue, "a", {h.NOT_BEFORE: began + delay} if delay else {})[0] for delay in delays]
    consumer = subscribed(site, queue, unique())
    assert outcomes(consumer, queue, len(events)) == dict(zip(events, [*events[1:], "ran"], strict=True))
    assert time.time() >= began + min(delays)


def test_a_merged_event_shows_the_earliest_time(site, broker, queue):
    consumer = subscribed(site, queue, unique())
    (old,) = publish(broker, queue, "a", {h.NOT_BEFORE: time.time() + 3600})
    await_backlog(consumer, queue, 1)
    (new,) = publish(broker, queue, "a", {h.NOT_BEFORE: time.time() + 7200})
    assert outcomes(consumer, queue, 1) == {old: new}
    found = broker.find(queue, new)
    assert (found.state, found.due) == (EventState.DELAYED, pytest.approx(3600, abs=60))


def test_a_delayed_event_starts_when_the_one_that_it_replaces_comes_back(site, broker, queue):
    (old,) = publish(broker, queue, "a")
    consumer = subscribed(site, queue, unique())
    held = consumer.next(queue, 1)
    (new,) = publish(broker, queue, "a", {h.NOT_BEFORE: time.time() + 3600})
    await_backlog(consumer, queue, 1)
    consumer.give_back(held)
    assert outcomes(consumer, queue, 2) == {old: new, new: "ran"}


def test_a_delayed_event_does_not_hold_up_another_version_of_its_key(site, broker, queue):
    (old,) = publish(broker, queue, "a", {h.NOT_BEFORE: time.time() + 3600})
    (new,) = publish(broker, queue, "a", {h.VERSION: 2})
    assert outcomes(subscribed(site, queue, unique()), queue, 2) == {old: "ran", new: "ran"}


@pytest.mark.parametrize("action", ["cancel", "run now"])
def test_a_delayed_first_event_owns_its_key_until_an_operator_acts(site, broker, queue, action):
    first, second = publish(broker, queue, "aa", {h.NOT_BEFORE: time.time() + 3600})
    consumer = subscribed(site, queue, unique(keep="first"))
    assert outcomes(consumer, queue, 1) == {second: first}
    assert broker.find(queue, first).state is EventState.DELAYED
    if action == "cancel":
        assert broker.cancel(queue, first, running=False) is CancelOutcome.CANCELLED
        (first,) = publish(broker, queue, "a")
    else:
        assert broker.make_due_by_id(queue, first) == 1
    assert outcomes(consumer, queue, 1) == {first: "ran"}


def test_a_first_event_owns_its_key_until_it_ends_in_a_stopping_consumer(site, broker, queue):
    (first,) = publish(broker, queue, "a")
    stopping = subscribed(site, queue, unique(keep="first"))
    held = stopping.next(queue, 1)
    stopping.unsubscribe(queue)
    eventually(lambda: not broker.figures(queue).consumers, "the consumer takes no more events")
    duplicates = []
    for waiting in (1, 2):
        duplicates += publish(broker, queue, "a")
        await_backlog(stopping, queue, waiting)
    stopping.ack(held)
    eventually(lambda: broker.find(queue, first) is None, "the first event has ended")
    (later,) = publish(broker, queue, "a")
    assert stopping.rest() == []
    stopping.close()
    outcome_by_id = outcomes(subscribed(site, queue, unique(keep="first")), queue, 3)
    assert outcome_by_id == dict.fromkeys(duplicates, first) | {later: "ran"}


def test_a_debounced_event_is_delayed_until_its_key_is_quiet(site, broker, queue):
    (event,) = publish(broker, queue, "a")
    await_backlog(subscribed(site, queue, unique(debounce=600, debounce_max=6000)), queue, 1)
    inspected = broker.find(queue, event)
    assert (inspected.state, inspected.due) == (EventState.DELAYED, pytest.approx(600, abs=60))


def test_expired_and_unstarted_events_use_up_no_rate(site, broker, queue):
    sent = publish(broker, queue, "aaa", {h.DEADLINE: time.time() - 1}) + publish(broker, queue, "aa")
    consumer = subscribed(site, queue, HOURLY)
    consumer.ack(consumer.next(queue, 1))
    assert consumer.key_backlog(queue).waiting == 1  # The first round has delivered all the others.
    assert list(outcomes(consumer, queue, 2)) == sent[1:3]
    (unstarted,) = consumer.next(queue, 1)
    unstarted.is_unstarted = True
    consumer.give_back([unstarted])
    assert list(outcomes(consumer, queue, 1)) == [sent[3]]
    await_backlog(consumer, queue, 1)
    assert consumer.rest() == []


def test_a_rate_outlasts_a_change_of_other_options(site, broker, queue):
    publish(broker, queue, "aa")
    before = subscribed(site, queue, HOURLY)
    outcomes(before, queue, 1)
    before.close()
    after = subscribed(site, queue, KeyRules(HOURLY.throttle, priorities=True))
    (other,) = publish(broker, queue, "b")
    assert outcomes(after, queue, 1) == {other: "ran"}
    await_backlog(after, queue, 1)
    assert after.rest() == []


def test_an_event_that_was_held_while_the_lines_were_built_waits_in_them_once(site, broker, queue):
    rules = KeyRules(Throttle(at_once=1, by_key=True))
    (first,) = publish(broker, queue, "a")
    before = subscribed(site, queue, rules)
    held = before.next(queue, 1)
    before.unsubscribe(queue)
    after = subscribed(site, queue, KeyRules(rules.throttle, priorities=True))
    eventually(lambda: after.key_backlog(queue) is not None and broker.figures(queue).consumers == 1, "it has begun")
    before.give_back(held)
    before.close()
    held = after.next(queue, 1)
    publish(broker, queue, "b")
    outcomes(after, queue, 1)
    assert (ids(held), after.key_backlog(queue).waiting) == ([first], 0)
