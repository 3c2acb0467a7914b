"""Publishes and consumes events with a unique key."""

import time

from postroom.base.policy.key_rules import KeyRules, Throttle, Uniqueness
from postroom.base.wire import headers as h
from testbed.waiting import eventually


def unique(**options):
    """Returns the key rules of a queue with ``unique_by``."""
    return KeyRules(Throttle(at_once=1, by_key=True, unique=True), unique={"": Uniqueness(**options)})


def subscribed(site, queue, rules, prefetch=5):
    """Returns a new consumer that is subscribed to the queue with these key rules."""
    consumer = site.consumer()
    consumer.subscribe_keyed(queue, prefetch, rules)
    return consumer


def await_backlog(consumer, queue, waiting):
    eventually(lambda: consumer.key_backlog(queue).waiting == waiting, f"{waiting} events wait in lines")


def retry_in_an_hour(consumer, delivery):
    headers = h.rescheduled(delivery.message.headers, attempts=1, not_before=time.time() + 3600)
    assert consumer.reschedule(delivery, headers, 3600)
