"""Tracks the events that one session holds, between two rounds."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from postroom.base.policy.key_rules import LimitedLines
from postroom.brokers.session import Delivery

from .events import TakenEvent
from .lines import Lines


class HeldEvents:
    """The events that the session ``holder`` holds, and what has become of them since its last round."""

    def __init__(self, holder: int, recall: Callable[[set[Delivery]], None]) -> None:
        self._holder = holder
        self._recall = recall
        self.deliveries: dict[int, Delivery] = {}
        self.skips_cancelled = False
        # The next round stores these four.
        self.deleted_numbers: set[int] = set()
        self.retry_delays: dict[int, float] = {}
        self.hold_seconds: dict[str, float] = {}
        self._unstarted_numbers: set[int] = set()  # These events were released without using their rate.

    def forget(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            delivery = self.deliveries.pop(number, None)
            if delivery is not None and delivery.is_unstarted:
                self._unstarted_numbers.add(number)

    def release(self, lines: Lines) -> None:
        """Takes the events that the session no longer holds out of its hand."""
        holder = self._holder
        released_numbers = lines.held_events(holder).keys() - self.deliveries.keys()
        lines.refund(holder, released_numbers & self._unstarted_numbers)
        lines.release(holder, released_numbers & self.deleted_numbers)
        for number in released_numbers - self.deleted_numbers:
            if number in self.retry_delays:
                lines.put_back(holder, number, returns=0, delay=self.retry_delays[number])
            else:
                lines.put_back(holder, number)

    def owns_unique_key(self, lines: Lines) -> bool:
        """Returns whether the session holds an event with ``keep="first"``. Its duplicates are recognised only if
        they are filed before it ends."""
        for delivery in self.deliveries.values():
            uniqueness = lines.rules.uniqueness_of(delivery.message.headers)
            if uniqueness is not None and uniqueness.keep == "first":
                return True
        return False

    def announce_limits(
        self, limits: Mapping[int, LimitedLines | None], new_deliveries: Mapping[int, Delivery]
    ) -> None:
        """Gives the deliveries their limits, and recalls those that the session has received under others."""
        outdated_deliveries = set()
        for number, limited_lines in limits.items():
            if number in new_deliveries:
                new_deliveries[number].limits = limited_lines
            elif number in self.deliveries and self.deliveries[number].limits != limited_lines:
                self.deliveries[number].limits = limited_lines
                outdated_deliveries.add(self.deliveries[number])
        if outdated_deliveries:
            self._recall(outdated_deliveries)

    def record_round(self, taken: Sequence[TakenEvent], deliveries: Mapping[int, Delivery]) -> None:
        self._unstarted_numbers.clear()
        self.hold_seconds.clear()
        self.deliveries.update(deliveries)
        self.retry_delays.clear()
        self.deleted_numbers = {event.number for event in taken} - deliveries.keys()  # These were cancelled.
        if self.deleted_numbers:
            self.skips_cancelled = True
        elif deliveries:
            self.skips_cancelled = False
