"""Fills a broker with each kind of stored data, and checks that all of it is still there."""

import time

from postroom.base.policy.controls import Setting, new_controls
from postroom.brokers.base import Broker
from testbed.waiting import eventually
from tests.brokers.conformance.sample_rules import TWO_EACH
from tests.brokers.conformance.site import Site, ids, letters, message, messages

CONTROLS = {Setting.LIMIT: 7, Setting.PAUSED: True}


class StoredData:
    """Stores an event in each state in one queue, and a pause and controls in another."""

    def __init__(self, site: Site, broker: Broker, queue: str) -> None:
        self.site, self.queue, self.idle = site, queue, queue + ".idle"
        broker.publish(queue, events := messages(4), 0, 30)
        self.buried, self.held, *self.ready = events
        broker.publish(queue, [delayed := message()], 2.5, 30)
        self.delayed = delayed
        self.due = time.time() + 2.4
        broker.declare(self.idle)
        broker.pause(self.idle)
        if broker.controls is not None:
            broker.controls.change(new_controls(self.idle, TWO_EACH, "a", CONTROLS, time.time()))
        self.consumer = site.killable_consumer()
        first, _ = self.consumer.take(queue, 2)
        assert self.consumer.bury(first, {"reason": "test"})
        self.consumer.next(queue, 1)  # This delivery shows that the buried event has left the queue.

    def check(self, broker: Broker) -> None:
        """Asserts that the broker still has all of the data."""
        self.site.skip_lease(self.consumer)
        assert broker.figures(self.idle).paused
        assert not broker.figures(self.queue).paused
        if broker.controls is not None:
            assert {control.setting: control.value for control in broker.controls.of_queue(self.idle, 9)} == CONTROLS
        eventually(lambda: broker.figures(self.queue).ready >= 3, "the events are ready, with the one that was held")
        consumer = self.site.consumer()
        delivered_ids = ids(consumer.take(self.queue, 4, prefetch=10))
        assert time.time() >= self.due
        assert sorted(delivered_ids) == sorted(ids([self.held, *self.ready, self.delayed]))
        dead_letters = [(letter.id, letter.headers) for letter in letters(broker, self.queue)]
        assert dead_letters == [(self.buried.id, {"reason": "test"})]
