"""Collects the acknowledgements of one channel, so that they can be sent together."""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from .amqp import frames
from .amqp.connection import Channel

ACK_BATCH_SIZE: Final = 100  # this many acknowledgements are sent without waiting for more
ACK_BATCH_DELAY: Final = 0.005  # seconds for which acknowledgements are collected
MAX_ACK_DELAY: Final = 0.05  # seconds that an acknowledgement waits to be sent with those of earlier deliveries


class Acks:
    """Tracks the unsettled delivery tags of one channel, and which of them one ``multiple`` ack can cover."""

    def __init__(self) -> None:
        self._order: deque[int] = deque()  # in delivery order; settled tags stay while behind an unfinished one
        self._in_hand: set[int] = set()
        self._finished: OrderedDict[int, float] = OrderedDict()  # tag: when it finished, earliest first

    def __contains__(self, tag: int) -> bool:
        return tag in self._in_hand

    @property
    def in_hand(self) -> int:
        return len(self._in_hand)

    @property
    def unsent(self) -> int:
        """The number of finished deliveries whose acknowledgements have not been sent."""
        return len(self._finished)

    def is_unsent(self, tag: int) -> bool:
        return tag in self._finished

    def delivered(self, tags: Sequence[int]) -> None:
        self._order.extend(tags)
        self._in_hand.update(tags)

    def finish(self, tags: Iterable[int], now: float) -> None:
        """Marks the tags as ready to be acknowledged. Ignores tags that are not in hand."""
        finished = self._in_hand.intersection(tags)
        self._in_hand -= finished
        self._finished.update(dict.fromkeys(sorted(finished), now))

    def drop(self, tag: int) -> None:
        """Forgets a tag that the caller settles by itself."""
        self._in_hand.remove(tag)

    def take(self, now: float) -> tuple[int | None, list[int]]:
        """Removes and returns the tags to acknowledge now: one for a ``multiple`` ack, or None, and a list of tags
        that have waited too long behind an unfinished delivery and need an ack each."""
        multiple_tag = None
        order = self._order
        in_hand = self._in_hand
        finished = self._finished
        while order and order[0] not in in_hand:
            tag = order.popleft()
            if finished.pop(tag, None) is not None:
                multiple_tag = tag
        single_tags = []
        while self._finished:
            tag, finished_at = next(iter(self._finished.items()))
            if now - finished_at < MAX_ACK_DELAY:
                break
            del self._finished[tag]
            single_tags.append(tag)
        return multiple_tag, single_tags

    def next_due(self) -> float | None:
        """Returns when the oldest unsent acknowledgement is due, or None if there is none."""
        for since in self._finished.values():
            return since + MAX_ACK_DELAY
        return None


class AckSender:
    """Decides when a subscription's acknowledgements are sent. Each one lets RabbitMQ deliver another event, so they
    wait while ``is_holding_back`` is set, and while ``is_lowering_prefetch`` returns True."""

    def __init__(self, get_channel: Callable[[], Channel | None], is_lowering_prefetch: Callable[[], bool]) -> None:
        self._get_channel = get_channel
        self._is_lowering_prefetch = is_lowering_prefetch
        self._timer: asyncio.TimerHandle | None = None
        self.reset(Acks())

    def reset(self, acks: Acks) -> None:
        """Starts afresh with the acknowledgements of the next channel."""
        self._acks = acks
        self.is_holding_back = False
        self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def send_soon(self) -> None:
        """Sends acknowledgements now if the batch is full or nothing else is in hand, and otherwise within 5 ms. Does
        nothing while they are held back."""
        if self.is_holding_back:
            return
        channel = self._get_channel()
        if self._acks.unsent >= ACK_BATCH_SIZE or self._acks.in_hand == 0:
            self.send()
        elif self._timer is None and channel is not None and self._acks.unsent:
            self._timer = channel.connection.loop.call_later(ACK_BATCH_DELAY, self.send)

    def send(self) -> None:
        """Sends the acknowledgements that are due, unless they are held back, and sets a timer for the rest."""
        self._cancel_timer()
        channel = self._get_channel()
        if channel is None or not channel.open or self.is_holding_back:
            return
        if self._is_lowering_prefetch():
            return  # RabbitMQ would refill the old prefetch. ``align`` lowers it, and then sends them.
        loop = channel.connection.loop
        self.write(channel, loop.time())
        due = self._acks.next_due()
        if due is not None:
            self._timer = loop.call_at(max(due, loop.time() + ACK_BATCH_DELAY), self.send)

    def write(self, channel: Channel, now: float) -> None:
        """Writes the acknowledgements that are due at ``now``, even if they are held back."""
        multiple_tag, single_tags = self._acks.take(now)
        ack_frames = [] if multiple_tag is None else [frames.ack(channel.number, multiple_tag, multiple=True)]
        ack_frames += [frames.ack(channel.number, tag) for tag in single_tags]
        if ack_frames:
            channel.connection.write(ack_frames)
