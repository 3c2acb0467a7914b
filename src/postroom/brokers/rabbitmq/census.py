"""Counts the workers of a queue.

RabbitMQ counts AMQP consumers, and a worker that has changed its prefetch may have several: see ``window``. So the
workers are asked how many they have. Each consumer that nobody claims counts as one more worker, because it may
belong to a worker that hangs or to another program. But RabbitMQ also counts the consumers of a lost node until that
returns, so while a node is down, only the workers that answer are counted.
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import aclosing
from typing import Final

import msgspec
from msgspec import Struct

from postroom.errors import BrokerError

from . import absences, topology
from .address import Address
from .amqp.connection import AMQPConnection
from .connecting import reach

TIMEOUT: Final = 2.0  # seconds to wait for the workers' answers, and then for the nodes'
STRAGGLER_TIMEOUT: Final = 0.3  # seconds to wait if a worker claims several, of which some may have gone
COUNT_AGE: Final = 2.0  # seconds that may pass between a count of the consumers and a worker's answer


class Question(Struct, tag="Census"):
    """Asks for the consumers that each worker has had on these queues in the last ``seconds``."""

    queues: list[str]
    seconds: float


class Share(Struct):
    """How many consumers a worker has had on a queue, and whether it still has any."""

    consumers: int
    is_present: bool


Answer = dict[str, Share]


def is_doubtful(consumer_count: int, address: Address) -> bool:
    """Returns whether so many consumers may be fewer workers. Without a cluster, one consumer is one worker."""
    return consumer_count > (0 if len(address.hosts) > 1 else 1)


async def count_workers(
    connection: AMQPConnection, address: Address, consumers: Mapping[str, int], age: float
) -> dict[str, int]:
    """Returns the number of workers of each queue, given its number of ``consumers`` up to ``age`` seconds ago.
    Raises BrokerError."""
    unclaimed = dict(consumers)
    workers = dict.fromkeys(consumers, 0)
    has_several = False
    asked_at = time.monotonic()
    question = msgspec.json.encode(Question(list(consumers), age + COUNT_AGE))
    # Every worker listens to this exchange, even with an account that may read only its own queues.
    async with aclosing(absences.broadcast(connection, topology.CONTROL, question, TIMEOUT)) as pages:
        async for page in pages:
            for body in page:
                for queue, share in msgspec.json.decode(body, type=Answer).items():
                    workers[queue] += share.is_present
                    unclaimed[queue] -= share.consumers
                    has_several = has_several or share.consumers > 1
            may_have_stragglers = has_several and time.monotonic() < asked_at + STRAGGLER_TIMEOUT
            if not may_have_stragglers and not is_doubtful(max(unclaimed.values()), address):
                break
    if len(address.hosts) > 1 and any(count > 0 for count in unclaimed.values()) and await _has_lost_node(address):
        return workers
    return {queue: workers[queue] + max(0, unclaimed[queue]) for queue in consumers}


async def _has_lost_node(address: Address) -> bool:
    try:
        async with asyncio.timeout(TIMEOUT):
            for host, port in address.hosts:
                await (await reach(host, port, address)).close()
    except BrokerError, TimeoutError:
        return True
    return False
