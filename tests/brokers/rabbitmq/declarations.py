"""Declares queues as another program would."""

from typing import Any

import pika

from testbed.rabbit import RabbitNode


def declare(node: RabbitNode, name: str, arguments: dict[str, Any] | None = None) -> None:
    """Declares a durable queue with pika, replacing any queue of that name."""
    with pika.BlockingConnection(pika.URLParameters(node.url)) as connection:
        connection.channel().queue_delete(name)
        connection.channel().queue_declare(name, durable=True, arguments=arguments)
