"""Limits and pauses that are set at run time are durable, and hold for all consumers."""

import math
import time

import pytest
from msgspec import structs

from postroom.base.policy.controls import Setting, new_controls
from postroom.base.policy.key_rules import KeyRules, StartLimits, Throttle
from postroom.base.policy.rates import CostRate
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.lines import closures
from postroom.brokers.lines.controls import MAX_CHANGES
from testbed.waiting import eventually
from tests.brokers.conformance.sample_rules import TWO_EACH


class Tenants:
    """A queue whose events have tenants, and its consumer."""

    def __init__(self, site, broker, queue):
        self.broker = broker
        self.queue = queue
        self.consumer = site.consumer()

    def serve(self, rules=TWO_EACH, followers=0):
        self.consumer.subscribe_keyed(self.queue, 20, rules, followers)

    def enqueue(self, keys):
        messages = [Message(new_id(), b"{}", {h.LIMIT_KEY: key}, time.time()) for key in keys]
        self.broker.publish(self.queue, messages, 0, 30)

    def set(self, key=None, age=0, **values):
        settings = {Setting(name): value for name, value in values.items()}
        self.broker.controls.change(new_controls(self.queue, TWO_EACH, key, settings, time.time() - age))

    def wait_for(self, **figures):
        def is_reached():
            backlog = self.consumer.key_backlog(self.queue)
            return all(getattr(backlog, name) == number for name, number in figures.items())

        eventually(is_reached, f"the lines have {figures}")

    def expect(self, keys, *, waiting):
        deliveries = self.consumer.next(self.queue, len(keys))
        self.wait_for(waiting=waiting)
        assert sorted(delivery.message.headers[h.LIMIT_KEY] for delivery in deliveries) == sorted(keys)
        assert self.consumer.rest() == []
        return deliveries


@pytest.fixture
def tenants(site, broker, queue):
    if broker.controls is None:
        pytest.skip("the broker has no lines")
    return Tenants(site, broker, queue)


def test_a_total_counts_beside_the_limit_of_each_tenant(tenants):
    tenants.enqueue("aaabbb")
    tenants.serve(KeyRules(TWO_EACH.throttle, total=StartLimits(at_once=3)), followers=5)
    first = tenants.consumer.next(tenants.queue, 3)
    tenants.expect("", waiting=3)
    tenants.consumer.ack(first[:1])
    tenants.wait_for(waiting=2)


def test_a_higher_limit_starts_waiting_events_and_outlasts_a_pause(tenants):
    tenants.enqueue("aaaaaaabbb")
    tenants.serve()
    running = tenants.expect("aabb", waiting=6)
    tenants.set("a", limit=3)
    running += tenants.expect("a", waiting=5)
    tenants.set("a", paused=True)
    tenants.consumer.ack(running)
    tenants.expect("b", waiting=4)
    tenants.wait_for(paused=4)
    tenants.set("a", paused=False)
    tenants.expect("aaa", waiting=1)
    tenants.wait_for(paused=0)


def test_a_pause_recalls_prefetched_events(tenants):
    tenants.enqueue("aaaaaa")
    tenants.serve(followers=5)
    eventually(lambda: tenants.broker.figures(tenants.queue).in_hand == 6, "the followers are delivered")
    tenants.set("a", paused=True)
    tenants.wait_for(paused=6)


def test_a_total_that_is_set_at_run_time_allows_no_followers(tenants):
    tenants.set(total_limit=2)
    tenants.enqueue("aaaaaa")
    tenants.serve(followers=5)
    tenants.expect("aa", waiting=4)


@pytest.mark.parametrize(("key", "setting"), [("a", "rate"), (None, "total_rate")])
def test_a_higher_rate_does_not_wait_out_the_old_interval(tenants, key, setting):
    tenants.set(key, **{setting: "1/d"})
    tenants.enqueue("aa")
    tenants.serve()
    tenants.expect("a", waiting=1)
    tenants.set(key, **{setting: "100/s"})
    tenants.expect("a", waiting=0)


def test_resuming_a_key_ends_its_hold(tenants, broker, queue):
    tenants.enqueue("aaa")
    tenants.serve()
    running = tenants.expect("aa", waiting=1)
    tenants.consumer.hold(running[0], 86400)
    tenants.consumer.ack(running)
    eventually(lambda: list(closures.held_keys(broker.controls, queue, time.time())) == ["a"], "the key is held")
    tenants.set("a", paused=False)
    assert closures.closed_until(broker.controls, queue, TWO_EACH, "a") == 0
    tenants.expect("a", waiting=0)


def test_controls_outlast_a_purge_but_not_their_queue(tenants, broker, queue):
    odd_key = "a\0'\\é"
    tenants.set(odd_key, paused=True, limit=5)
    broker.purge(queue)
    assert closures.closed_until(broker.controls, queue, TWO_EACH, odd_key) == math.inf
    assert [control.key for control in broker.controls.pauses(queue, 10)] == [odd_key]
    assert [control.setting for control in broker.controls.of_queue(queue, 10, (odd_key, "limit"))] == ["paused"]
    assert queue in broker.controls.queues()
    assert broker.delete_queue(queue)
    assert broker.controls.of_queue(queue, 10) == []


def test_a_control_does_not_apply_to_the_keys_of_another_field(tenants, broker, queue):
    tenants.set("a", paused=True)
    tenants.set(total_limit=5)
    tenants.enqueue("a")
    tenants.serve(KeyRules(TWO_EACH.throttle, fields={h.LIMIT_KEY: "user"}))
    tenants.expect("a", waiting=0)
    assert [control.key for control in broker.controls.with_other_fields(queue, "user", 10)] == ["a"]
    assert broker.controls.with_other_fields(queue, "tenant", 10) == []


def test_a_late_change_does_not_undo_a_later_one(tenants, broker, queue):
    tenants.set("a", paused=False)
    tenants.set("a", paused=True, limit=5, age=10)
    assert [(control.setting, control.value) for control in broker.controls.of_queue(queue, 10)] == [("limit", 5)]


@pytest.mark.medium
def test_more_changes_than_a_round_applies_all_take_effect(tenants, broker, queue):
    tenants.enqueue("aaa")
    tenants.serve()
    tenants.expect("aa", waiting=1)
    keys = [*map(str, range(MAX_CHANGES + 10)), "a"]
    broker.controls.change([new_controls(queue, TWO_EACH, key, {Setting.LIMIT: 3}, time.time())[0] for key in keys])
    tenants.expect("a", waiting=0)


DAILY_COSTS = KeyRules(Throttle(by_key=True, cost_rate=CostRate(864.0, 100, 86_400)), fields=TWO_EACH.fields)


def test_the_wait_for_a_cost_outlives_its_consumer_and_a_deploy_until_its_rate_is_raised(site, tenants):
    calls = [("a", 0), ("a", 50), ("a", 1), ("b", 50), ("b", 1)]
    messages = [Message(new_id(), b"{}", {h.LIMIT_KEY: key, h.COST: cost}, time.time()) for key, cost in calls]
    tenants.broker.publish(tenants.queue, messages, 0, 30)
    tenants.serve(DAILY_COSTS)
    tenants.consumer.ack(tenants.expect("aab", waiting=2))
    tenants.consumer.close()
    tenants.consumer = site.consumer()
    tenants.serve(structs.replace(DAILY_COSTS, priorities=True))
    tenants.expect("", waiting=2)
    controls = new_controls(tenants.queue, DAILY_COSTS, "b", {Setting.COST_RATE: "1000/s"}, time.time())
    tenants.broker.controls.change(controls)
    tenants.expect("b", waiting=1)


def test_a_cost_rate_is_stored_beside_the_rate_of_its_key(tenants):
    store = tenants.broker.controls
    for key in ("a", "b"):
        values = {Setting.RATE: "2/s", Setting.COST_RATE: "4/s"}
        store.change(new_controls(tenants.queue, DAILY_COSTS, key, values, time.time()))
    stored = {control.setting: control.value for control in store.of_keys(tenants.queue, ["a"])}
    assert stored == {Setting.RATE: 0.5, Setting.COST_RATE: 0.25}
    listed = [("", "")]
    while page := store.of_queue(tenants.queue, 1, listed[-1]):
        listed.append((page[0].key, page[0].setting))
    assert sorted(listed[1:]) == [("a", "cost_rate"), ("a", "rate"), ("b", "cost_rate"), ("b", "rate")]
