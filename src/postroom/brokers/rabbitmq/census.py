"""Counts the workers of a queue.

RabbitMQ counts AMQP consumers, and a worker that has changed its prefetch may have several: see ``window``. So if a
queue has more than one, the workers are asked how many they have. Each consumer that nobody claims counts as one more
worker. It may belong to another program.
"""

import time
from collections.abc import Callable, Collection, Mapping
from contextlib import aclosing
from typing import Final

import msgspec
from msgspec import Struct

from . import absences, topology
from .amqp.connection import AMQPConnection

TIMEOUT: Final = 2.0  # seconds to wait while several consumers are unclaimed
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


def answer(body: bytes, count: Callable[[Question], Answer]) -> bytes | None:
    """Returns a worker's answer if ``body`` is a ``Question``, and otherwise None."""
    try:
        question = msgspec.json.decode(body, type=Question)
    except msgspec.MsgspecError:
        return None
    return msgspec.json.encode(count(question))


async def count_workers(connection: AMQPConnection, consumers: Mapping[str, int], age: float) -> dict[str, int]:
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
            if time.monotonic() >= asked_at + _seconds_to_wait(unclaimed.values(), has_several=has_several):
                break
    return {queue: workers[queue] + max(0, unclaimed[queue]) for queue in consumers}


def _seconds_to_wait(unclaimed_counts: Collection[int], *, has_several: bool) -> float:
    """Returns how long further answers could change the result. A single unclaimed consumer is one worker anyway."""
    if max(unclaimed_counts) > 1:
        return TIMEOUT
    if has_several:
        return STRAGGLER_TIMEOUT
    return 0.0
