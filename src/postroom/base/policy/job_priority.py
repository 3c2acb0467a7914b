"""Decides which priorities of jobs may compete for a worker's next free slot."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

ADVANTAGE: Final = 4
"""A priority gets so many turns before a lower one gets any."""
MAX_RESERVE_DELAY: Final = 10.0  # seconds


def reserve_delay(run_time: float, outranked_queues: int) -> float:
    """Returns the seconds after a job for which its queue stays out of the worker's reserve, while a more important
    queue is short of room. Otherwise the outranked queues would each keep a slot, and together fill the worker."""
    return min(MAX_RESERVE_DELAY, ADVANTAGE * outranked_queues * run_time)


def weight(priority: int) -> float:
    """Returns the share of slots and time that a queue of this priority is due, if an ordinary queue's is 1."""
    return 2.0**priority


class PriorityTurns:
    """Counts the turns that each priority has had since a lower one had its last.

    Weights alone would let many unimportant queues outnumber an important one. Turns alone would let long
    unimportant jobs collect all slots."""

    def __init__(self) -> None:
        self._turns: Counter[int] = Counter()

    def eligible(self, waiting: Iterable[int]) -> list[int]:
        """Returns the highest of the ``waiting`` priorities, and each one above which all have had their turns."""
        priorities = []
        for priority in sorted(waiting, reverse=True):
            priorities.append(priority)
            if self._turns[priority] < ADVANTAGE:
                break
        return priorities

    def took_turn(self, priority: int) -> None:
        """Counts a turn of this priority, which gives all higher priorities their advantage again."""
        self._turns[priority] += 1
        for other_priority in self._turns:
            if other_priority > priority:
                self._turns[other_priority] = 0
