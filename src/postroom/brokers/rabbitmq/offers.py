"""Hands a shard with a limit or a rate to another session while some of its events still run.

The session that leaves cancels its consumer. RabbitMQ counts that consumer as long as it holds events, so no other
session takes the shard without an ``Offer``. The offer names the running events, for which the successor leaves room.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct

from postroom.errors import BrokerError, SettingsError

from . import absences, topology
from .amqp.connection import AMQPConnection
from .browse import QueueBrowser

OFFER_INTERVAL: Final = 1.0  # seconds until a shard with running events is released, and between offers of it


class Offer(Struct, tag=True):
    """``running`` has the limit key of each event that still runs, by the id of the handover that has left it behind.
    ``handover`` is the sender's own. The shard may be taken only if it ``is_vacant``."""

    shard: str
    handover: str
    running: dict[str, list[str]]
    is_vacant: bool


class Predecessors:
    """The events that a shard's former consumers still run, as their offers say. Times are by the loop's clock."""

    def __init__(self) -> None:
        self.running: dict[str, list[str]] = {}
        self._heard_at: dict[str, float] = {}  # of the latest offer of each handover
        self._doubted_at = 0.0  # when a predecessor that sends no offers may last have existed

    def update(self, offer: Offer, now: float) -> None:
        self._heard_at[offer.handover] = now
        for handover, keys in offer.running.items():
            if handover not in self.running:
                self._doubted_at = now
            # A predecessor starts no events, so the shortest list is the latest.
            self.running[handover] = min(keys, self.running.get(handover, keys), key=len)

    def expire(self, count: int, now: float, delay: float) -> None:
        """Forgets the events of the predecessors that have been gone for ``delay`` seconds. Silence does not prove
        that, so RabbitMQ's ``count`` of the predecessors must agree."""
        oldest = now - delay - OFFER_INTERVAL
        self._heard_at = {handover: at for handover, at in self._heard_at.items() if at > oldest}
        if count > len(self._heard_at):
            self._doubted_at = now
        elif now >= self._doubted_at + delay:
            for handover in self.running.keys() - self._heard_at.keys():
                self.running[handover] = []  # Another predecessor's offers may still list them.
            if not self._heard_at:
                self.running.clear()

    def count_by_key(self) -> Counter[str]:
        return Counter(key for keys in self.running.values() for key in keys)


async def send(connect: Callable[[], Awaitable[AMQPConnection]], offer: Offer, reader_count: int) -> bool:
    """Sends the offer to all sessions, and returns whether at least ``reader_count`` of them have confirmed it."""
    with suppress(BrokerError, SettingsError):
        answers = await QueueBrowser.on(await connect(), topology.REPLIES, 0, no_ack=True)
        reply_to = topology.REPLIES if reader_count else None
        answers.channel.publish(topology.CONTROL, absences.ROUTING_KEY, msgspec.json.encode(offer), reply_to=reply_to)
        while reader_count > 0 and (page := await answers.page(timeout=OFFER_INTERVAL)):
            reader_count -= len(page)
        answers.channel.abandon("its offer is sent")  # During an alarm, RabbitMQ would not confirm the close.
    return reader_count <= 0
