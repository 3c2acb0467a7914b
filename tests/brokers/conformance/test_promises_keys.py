"""Brokers with lines decide from the whole backlog, and for all consumers together, which events may start."""

import time

import pytest

from postroom.base.policy.key_rules import KeyRules, Throttle, Uniqueness
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.states import CancelOutcome, EventState
from testbed.waiting import eventually
from tests.brokers.conformance.site import ids

FAIR = KeyRules(fair=True)
ORDERED = KeyRules(ordered=True)
HOURLY = KeyRules(Throttle(interval=3600, by_key=True))


@pytest.fixture(autouse=True)
def only_with_lines(broker):
    if not broker.keeps_lines:
        pytest.skip("each consumer decides from the events that it holds")


def events(header, keys, **more):
    return [Message(new_id(), b"{}", {header: key, **more}, time.time()) for key in keys]


def duplicates(keys):
    return events(h.LIMIT_KEY, keys, **{h.UNIQUE_BY: "page"})


def unique(**options):
    return KeyRules(Throttle(at_once=1, by_key=True, unique=True), unique={"": Uniqueness(**options)})


def subscribed(site, queue, prefetch, rules):
    consumer = site.consumer()
    consumer.subscribe_keyed(queue, prefetch, rules)
    return consumer


def consume(consumer, queue, count):
    deliveries = []
    for _ in range(count):
        deliveries += consumer.next(queue, 1)
        consumer.ack(deliveries[-1:])
    return deliveries


def settled(consumer, queue, waiting):
    """Waits until the consumer has seen so many events waiting, and returns the deliveries that nobody has taken."""
    eventually(lambda: consumer.key_backlog(queue).waiting == waiting, f"{waiting} events wait in lines")
    return consumer.rest()


def test_a_tenant_does_not_wait_for_the_backlog_of_another(site, broker, queue):
    broker.publish(queue, events(h.FAIR_KEY, ["large"] * 3000), 0, 30)
    consumer = subscribed(site, queue, 1, FAIR)
    held = consumer.next(queue, 1)
    broker.publish(queue, small := events(h.FAIR_KEY, ["small"]), 0, 30)
    assert settled(consumer, queue, 3000) == []
    (large, _) = consumer.key_backlog(queue).busiest
    assert (large.key, large.waiting, large.held, large.reason) == ("large", 2999, 1, "turn")
    consumer.ack(held)
    assert small[0].id in ids(consume(consumer, queue, 2))


def test_a_limit_holds_over_all_consumers_and_uses_them_all(site, broker, queue):
    broker.publish(queue, events(h.LIMIT_KEY, [""] * 9), 0, 30)
    rules = KeyRules(Throttle(at_once=5))
    first, second = subscribed(site, queue, 3, rules), site.consumer()
    held = first.next(queue, 3)
    second.subscribe_keyed(queue, 3, rules)
    second.next(queue, 2)
    assert settled(second, queue, 4) == []
    figures = broker.figures(queue)
    assert (figures.ready, figures.in_hand, figures.consumers) == (4, 5, 2)
    assert not set(ids(held)) & set(ids(broker.peek(queue, 10)))
    first.unsubscribe(queue)
    first.ack(held[:1])
    second.next(queue, 1)


def test_busy_keys_block_no_others(site, broker, queue):
    broker.publish(queue, events(h.LIMIT_KEY, "abcd" * 300), 0, 30)
    consumer = subscribed(site, queue, 20, KeyRules(Throttle(at_once=1, by_key=True)))
    consumer.next(queue, 4)
    broker.publish(queue, others := events(h.LIMIT_KEY, map(str, range(50))), 0, 30)
    assert sorted(ids(consume(consumer, queue, 50))) == sorted(ids(others))


def test_a_rate_outlives_its_consumer(site, broker, queue):
    broker.publish(queue, events(h.LIMIT_KEY, "aab"), 0, 30)
    before = subscribed(site, queue, 10, HOURLY)
    consume(before, queue, 2)
    before.close()
    after = subscribed(site, queue, 10, HOURLY)
    broker.publish(queue, events(h.LIMIT_KEY, "bc"), 0, 30)
    assert [delivery.message.headers[h.LIMIT_KEY] for delivery in consume(after, queue, 1)] == ["c"]
    assert settled(after, queue, 2) == []
    assert {(key.key, key.reason) for key in after.key_backlog(queue).busiest} == {("a", "rate"), ("b", "rate")}


def test_the_rules_of_the_newest_consumer_replace_the_old_ones(site, broker, queue):
    broker.publish(queue, events(h.LIMIT_KEY, "aaa"), 0, 30)
    before = subscribed(site, queue, 10, HOURLY)
    consume(before, queue, 1)
    before.close()
    consume(subscribed(site, queue, 10, KeyRules(Throttle(interval=0.01, by_key=True))), queue, 2)


def test_a_cancelled_event_uses_up_no_rate_and_replaces_none(site, broker, queue):
    rules = KeyRules(Throttle(1, 3600, by_key=True, unique=True), unique={"": Uniqueness("first")})
    broker.declare(queue)
    broker.pause(queue)
    consumer = subscribed(site, queue, 10, rules)
    broker.publish(queue, cancelled := duplicates("a"), 0, 30)
    assert settled(consumer, queue, 1) == []
    assert broker.cancel(queue, cancelled[0].id, running=False) is CancelOutcome.CANCELLED
    broker.publish(queue, wanted := duplicates("a"), 0, 30)
    broker.resume(queue)
    (delivery,) = consumer.next(queue, 1)
    assert (delivery.message.id, delivery.is_duplicate) == (wanted[0].id, False)


@pytest.mark.medium
@pytest.mark.parametrize("keep", ["latest", "first"])
def test_one_event_of_each_unique_key_runs(site, broker, queue, keep):
    broker.publish(queue, sent := duplicates(list(map(str, range(300))) * 3), 0, 30)
    deliveries = consume(subscribed(site, queue, 50, unique(keep=keep)), queue, 900)
    kept = sent[-300:] if keep == "latest" else sent[:300]
    assert {delivery.message.id for delivery in deliveries if not delivery.is_duplicate} == set(ids(kept))


@pytest.mark.medium
def test_the_first_event_is_kept_while_it_runs_and_awaits_a_retry(site, broker, queue):
    broker.publish(queue, first := duplicates("a"), 0, 30)
    consumer = subscribed(site, queue, 5, unique(keep="first"))
    (running,) = consumer.next(queue, 1)
    broker.publish(queue, duplicates("a"), 0, 30)
    assert consume(consumer, queue, 1)[0].is_duplicate
    assert consumer.reschedule(running, h.rescheduled(running.message.headers, attempts=1), 1.0)
    broker.publish(queue, duplicates("a"), 0, 30)
    by_id = {delivery.message.id: delivery.is_duplicate for delivery in consume(consumer, queue, 2)}
    assert by_id.pop(first[0].id) is False
    assert list(by_id.values()) == [True]
    eventually(lambda: broker.figures(queue).in_hand == 0, "it has finished")
    broker.publish(queue, duplicates("a"), 0, 30)
    assert not consume(consumer, queue, 1)[0].is_duplicate


def test_a_debounced_event_waits_until_its_key_is_quiet(site, broker, queue):
    consumer = subscribed(site, queue, 5, unique(debounce=0.4, debounce_max=60))
    began = time.monotonic()
    broker.publish(queue, sent := duplicates("aa"), 0, 30)
    replaced, kept = consume(consumer, queue, 2)
    assert time.monotonic() - began >= 0.35
    assert (replaced.is_duplicate, kept.is_duplicate, kept.message.id) == (True, False, sent[1].id)


def test_no_priority_starves(site, broker, queue):
    for priority in (-2, 0, 2):
        headers = {h.PRIORITY: priority, h.URGENT: priority > 0}
        broker.publish(queue, events(h.FAIR_KEY, "a" * 30, **headers), 0, 30)
    deliveries = subscribed(site, queue, 25, FAIR).next(queue, 25)
    priorities = [h.priority(delivery.message.headers) for delivery in deliveries]
    assert priorities == [2, 2, 2, 2, 0] * 4 + [2, 2, 2, 2, -2]


def test_an_ordered_retry_holds_its_key_back_in_any_consumer(site, broker, queue):
    broker.publish(queue, sent := events(h.KEY, "aab"), 0, 30)
    before = subscribed(site, queue, 1, ORDERED)
    (failed,) = before.next(queue, 1)
    before.unsubscribe(queue)
    headers = h.rescheduled(failed.message.headers, attempts=1, not_before=time.time() + 3600)
    assert before.reschedule(failed, headers, 3600)
    before.close()
    after = subscribed(site, queue, 10, ORDERED)
    assert ids(consume(after, queue, 1)) == [sent[2].id]
    assert settled(after, queue, 2) == []
    assert after.key_backlog(queue).behind_retries == 1
    inspected = broker.find(queue, failed.message.id)
    assert (inspected.state, inspected.message.headers[h.ATTEMPTS]) == (EventState.DELAYED, 1)


@pytest.mark.medium
@pytest.mark.parametrize("action", ["cancel", "retry"])
def test_an_operator_can_release_a_key_that_awaits_a_retry(site, broker, queue, action):
    broker.publish(queue, sent := events(h.KEY, "aa"), 0, 30)
    consumer = subscribed(site, queue, 1, ORDERED)
    (failed,) = consumer.next(queue, 1)
    headers = h.rescheduled(failed.message.headers, attempts=1, not_before=time.time() + 3600)
    assert consumer.reschedule(failed, headers, 3600)
    assert settled(consumer, queue, 2) == []
    assert [event.id for _, event in broker.peek_delayed(queue, 10)] == [sent[0].id]
    if action == "cancel":
        assert broker.cancel(queue, sent.pop(0).id, running=False) is CancelOutcome.CANCELLED
    else:
        assert broker.make_due(queue, lambda event: True) == 1
    assert ids(consume(consumer, queue, len(sent))) == ids(sent)


def test_a_purge_leaves_the_held_events_and_their_limit(site, broker, queue):
    broker.publish(queue, events(h.KEY, "aaa"), 0, 30)
    consumer = subscribed(site, queue, 5, ORDERED)
    held = consumer.next(queue, 1)
    assert broker.purge(queue) == 2
    broker.publish(queue, later := events(h.KEY, "ab"), 0, 30)
    assert ids(consume(consumer, queue, 1)) == [later[1].id]
    assert settled(consumer, queue, 1) == []
    consumer.give_back(held)
    assert ids(consume(consumer, queue, 2)) == [held[0].message.id, later[0].id]


def test_a_deploy_may_add_and_remove_the_keys(site, broker, queue):
    """No event runs twice or is lost while consumers with and without lines take over from each other."""
    broker.publish(queue, sent := events(h.FAIR_KEY, "ab" * 3), 0, 30)
    plain = site.consumer()
    held = plain.take(queue, 2)
    keyed = subscribed(site, queue, 2, FAIR)
    plain.unsubscribe(queue)
    taken_over = keyed.next(queue, 2)
    plain.ack(held[:1])
    plain.give_back(held[1:])
    plain.close()
    successor = site.consumer()
    keyed.unsubscribe(queue)
    successor.subscribe(queue, 10)
    keyed.ack(taken_over[:1])
    keyed.give_back(taken_over[1:])
    rest = consume(successor, queue, 4)
    assert sorted(ids(held[:1] + taken_over[:1] + rest)) == sorted(ids(sent))
    eventually(lambda: (broker.figures(queue).ready, broker.figures(queue).in_hand) == (0, 0), "the queue is empty")


@pytest.mark.parametrize("key", ["", "a\0b\1", "ü \ud800", "x" * 5000], ids=["empty", "control", "surrogate", "long"])
def test_any_text_is_a_key(site, broker, queue, key):
    broker.publish(queue, sent := events(h.FAIR_KEY, [key] * 70), 0, 30)
    first = subscribed(site, queue, 1, FAIR)
    first.next(queue, 1)
    first.close()
    assert ids(consume(subscribed(site, queue, 10, FAIR), queue, 70)) == ids(sent)


@pytest.mark.parametrize("old_headers", [{}, {h.LIMIT_KEY: ""}], ids=["plain", "limited"])
def test_a_new_key_applies_to_the_events_that_already_wait(site, broker, queue, old_headers):
    bodies = [b'{"customer":7}'] * 250 + [b'{"customer":"b"}', b"no JSON", b"[]", b'{"customer":null}']
    broker.publish(queue, [Message(new_id(), body, dict(old_headers), time.time()) for body in bodies], 0, 30)
    broker.publish(queue, events(h.LIMIT_KEY, "7"), 0, 30)
    rules = KeyRules(Throttle(at_once=1, by_key=True), fields={h.LIMIT_KEY: "customer"})
    consumer = subscribed(site, queue, 10, rules)
    held = consumer.next(queue, 3)
    assert sorted(h.text(delivery.message.headers, h.LIMIT_KEY) for delivery in held) == ["", "7", "b"]
    assert settled(consumer, queue, 252) == []


def test_an_event_that_is_returned_after_the_keys_were_removed_again_is_delivered_once(site, broker, queue):
    broker.publish(queue, sent := events(h.FAIR_KEY, "abab"), 0, 30)
    plain = site.consumer()
    held = plain.take(queue, 1)
    plain.unsubscribe(queue)
    keyed = subscribed(site, queue, 1, FAIR)
    keyed.next(queue, 1)
    keyed.close()
    plain.give_back(held)
    plain.close()
    first, second = site.consumer(), site.consumer()
    assert sorted(ids(first.take(queue, 1) + second.take(queue, 3))) == sorted(ids(sent))


def test_an_event_that_runs_while_keys_are_added_and_removed_is_not_delivered_again(site, broker, queue):
    broker.publish(queue, sent := events(h.FAIR_KEY, "abab"), 0, 30)
    plain = site.consumer()
    held = plain.take(queue, 1)
    plain.unsubscribe(queue)
    keyed = subscribed(site, queue, 1, FAIR)
    keyed.next(queue, 1)
    keyed.close()
    successor = site.consumer()
    successor.subscribe(queue, 10)
    eventually(lambda: broker.figures(queue).consumers == 1, "the successor has subscribed")
    plain.ack(held)
    assert sorted(ids(held + consume(successor, queue, 3))) == sorted(ids(sent))


def test_a_queue_whose_consumer_uses_lines_is_not_deleted(site, broker, queue):
    subscribed(site, queue, 1, FAIR)
    eventually(lambda: broker.figures(queue).consumers)
    assert not broker.delete_queue(queue)
