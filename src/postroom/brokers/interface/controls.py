"""How commands read and change the limits and pauses that are set at run time."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence

from postroom.base.policy.controls import Control


class ControlStore(ABC):
    """The controls of all queues. Publishing to ``reserved_names.CONTROLS`` is the same as ``change``, so that a
    change can join a transaction as an event does. All methods raise BrokerError."""

    @abstractmethod
    def change(self, controls: Sequence[Control]) -> None:
        """Stores the controls atomically and durably. Consumers follow them within 2 seconds."""

    @abstractmethod
    def of_keys(self, queue: str, keys: Collection[str]) -> list[Control]:
        """Returns the controls of these keys, including restored ones. The totals have the empty key."""

    @abstractmethod
    def of_queue(self, queue: str, most: int, after: tuple[str, str] = ("", "")) -> list[Control]:
        """Returns the controls that have a value, ordered by key and setting, beginning behind the pair ``after``."""

    @abstractmethod
    def pauses(self, queue: str, most: int) -> list[Control]:
        """Returns the pauses of keys, the oldest first."""

    @abstractmethod
    def with_other_fields(self, queue: str, fields: str, most: int) -> list[Control]:
        """Returns the controls of keys that have a value, and were set for other fields."""

    @abstractmethod
    def queues(self) -> list[str]:
        """Returns the queues that have controls, including restored ones."""

    @abstractmethod
    def now(self) -> float:
        """Returns the broker's time, by which holds end."""

    @abstractmethod
    def queue_closed_until(self, queue: str) -> float:
        """Returns when the whole queue's hold ends, which may have passed. It is infinite for a pause."""

    @abstractmethod
    def line_row(self, queue: str, name: str) -> bytes | None:
        """Returns the state in a row of the queue's lines, if that exists."""

    @abstractmethod
    def timed_lines(self, queue: str, most: int) -> dict[str, bytes]:
        """Returns the states of the lines with the latest timers, by name."""
