"""Collects the acknowledgements of one channel, so that they can be sent together."""

from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from typing import Final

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
