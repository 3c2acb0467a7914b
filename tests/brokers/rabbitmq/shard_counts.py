"""Counts the events in a queue's shards."""

from postroom.brokers.rabbitmq import control, topology
from postroom.brokers.rabbitmq.broker import RabbitMQBroker


def ready_in_shards(broker: RabbitMQBroker, queue: str) -> int:
    """Returns the number of ready events in the shards of a queue with ``order_by`` or limits."""
    targets = broker._request(control.targets, queue)
    return sum(ready for name, (ready, _) in targets.items() if name not in (queue, topology.urgent(queue)))
