"""Browsing leaves a queue as it was."""

from contextlib import closing

import pytest

from postroom.base.wire.states import EventState
from postroom.brokers.connect import connect
from postroom.brokers.rabbitmq import browse
from postroom.brokers.rabbitmq.amqp.connection import Channel
from testbed.rabbit import RabbitNode
from testbed.waiting import PATIENCE, eventually
from tests.brokers.conformance.site import ids, messages, new_queue

pytestmark = pytest.mark.rabbitmq

SLOW_DISK = "sys:suspend(ra_log_wal), spawn(fun() -> timer:sleep(300), sys:resume(ra_log_wal) end), ok"


@pytest.mark.parametrize("state", [EventState.READY, EventState.DEAD])
def test_events_can_be_browsed_again_at_once_although_the_disk_is_slow(
    rabbit_node: RabbitNode, monkeypatch: pytest.MonkeyPatch, state: EventState
) -> None:
    """An action on the results of a search does that."""
    queue, sent, seen, close = new_queue(), messages(3), [], Channel.close

    async def close_while_the_disk_is_slow(channel: Channel) -> None:
        if isinstance(getattr(channel.on_messages, "__self__", None), browse.Browser):
            monkeypatch.setattr(Channel, "close", close)
            rabbit_node.evaluate(SLOW_DISK)
        await close(channel)

    with closing(connect(rabbit_node.url)) as broker:
        broker.publish(queue, sent, 0, PATIENCE)
        broker.add_dead(queue, sent)
        monkeypatch.setattr(browse, "REQUEUE_TIMEOUT", PATIENCE)
        monkeypatch.setattr(Channel, "close", close_while_the_disk_is_slow)
        for _ in range(2):
            broker.browse(queue, state, lambda event: bool(seen.append(event.message)))
    assert Channel.close is close, "the disk has been slow"
    assert ids(seen) == ids(sent) * 2


def test_what_an_interrupted_move_has_moved_is_gone_although_the_disk_is_slow(rabbit_node: RabbitNode) -> None:
    queue, moved = new_queue(), []

    def receive(events, delay, dead) -> None:
        if moved:
            raise KeyboardInterrupt
        moved.extend(events)
        rabbit_node.evaluate(SLOW_DISK)

    with closing(connect(rabbit_node.url)) as broker:
        broker.publish(queue, messages(1000), 0, PATIENCE)
        with pytest.raises(KeyboardInterrupt):
            broker.move_out(queue, receive)
        eventually(lambda: broker.figures(queue).consumers == 0, "the others are requeued")
        assert len(broker.peek(queue, 1000)) == 1000 - len(moved)
