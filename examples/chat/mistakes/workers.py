"""A handler with a mistake."""

from mistakes.queues import mistakes
from postroom import assign_queue


@assign_queue(mistakes)
def make_mistake(number: int) -> None:
    raise ValueError(f"{number} is one too many")
