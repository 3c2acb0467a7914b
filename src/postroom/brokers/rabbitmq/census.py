"""Counts the workers of a queue.

RabbitMQ counts AMQP consumers, and a worker that has changed its prefetch may have several: see ``window``. So if a
queue has more than one, the workers are asked how many they have. Each consumer that nobody claims counts as one more
worker. It may belong to another program, or to release 0.9 or an earlier one.
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import aclosing
from typing import Final

import msgspec
from msgspec import Struct

from . import absences
from .amqp.connection import AMQPConnection

TIMEOUT: Final = 0.5  # seconds to wait while some consumers are unclaimed
MIN_WAIT: Final = 0.1  # seconds to wait if a worker claims several, because it may have fewer by now


class Question(Struct, tag="Census"):
    queues: list[str]


class Share(Struct):
    """How many consumers a worker has had on a queue in the last seconds, and whether it still has any."""

    consumers: int
    is_present: bool


Answer = dict[str, Share]


def answer(body: bytes, count: Callable[[list[str]], Answer]) -> bytes | None:
    """Returns a worker's answer if ``body`` is a ``Question``, and otherwise None."""
    try:
        question = msgspec.json.decode(body, type=Question)
    except msgspec.MsgspecError:
        return None
    return msgspec.json.encode(count(question.queues))


async def count_workers(connection: AMQPConnection, consumers: Mapping[str, int]) -> dict[str, int]:
    """Returns the number of workers of each queue, given its number of ``consumers``. Raises BrokerError."""
    unclaimed = Counter(consumers)
    workers: Counter[str] = Counter()
    asked_at = time.monotonic()
    min_wait = 0.0
    question = msgspec.json.encode(Question(list(consumers)))
    async with aclosing(absences.broadcast(connection, question, TIMEOUT)) as pages:
        async for page in pages:
            for body in page:
                for queue, share in msgspec.json.decode(body, type=Answer).items():
                    workers[queue] += share.is_present
                    unclaimed[queue] = max(0, unclaimed[queue] - share.consumers)
                    if share.consumers > 1:
                        min_wait = MIN_WAIT
            if not unclaimed.total() and time.monotonic() >= asked_at + min_wait:
                break
    return {queue: workers[queue] + unclaimed[queue] for queue in consumers}
