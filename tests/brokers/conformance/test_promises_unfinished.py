"""A broker never says that an unfinished event has ended."""

import time

from postroom.base.policy.overlap import RunState
from postroom.base.wire.message import Message
from testbed.waiting import TIMEOUT, eventually


def test_only_an_event_that_is_gone_or_dead_has_ended(site, broker, queue):
    def publish(event_id):
        broker.publish(queue, [Message(event_id, b"{}", {}, time.time())], 0, TIMEOUT)

    def states():
        unfinished = broker.unfinished(queue, names)
        return {name: unfinished.state_of(name) for name in names}

    names = ["done", "dead", "retrying", "held", "ready"]
    for name in names[:4]:
        publish(name)
    consumer = site.consumer()
    done, dead, retrying, _ = consumer.take(queue, 4)
    consumer.unsubscribe(queue)
    consumer.ack([done])
    assert consumer.bury(dead, {})
    assert consumer.reschedule(retrying, {}, 600)
    publish("ready")
    if broker.shows_events:
        eventually(lambda: states()["done"] is RunState.ENDED)
        assert list(states().values()) == [RunState.ENDED] * 2 + [RunState.UNFINISHED] * 3
    else:
        assert RunState.ENDED not in states().values()
