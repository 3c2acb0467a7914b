"""The combinations of changes to a call's arguments that a replay tries."""

from collections.abc import Iterator, Sequence
from itertools import combinations, islice
from typing import Final

MAX_EXHAUSTIVE: Final = 6
"""The number of candidates up to which every combination is tried."""


def choices_among[T](candidates: Sequence[T]) -> Iterator[tuple[T, ...]]:
    """Returns the likeliest non-empty combinations: all candidates, then each one alone, then pairs, and so on."""
    sizes = (len(candidates), *range(1, len(candidates))) if candidates else ()
    choices = (choice for size in sizes for choice in combinations(candidates, size))
    return islice(choices, 2**MAX_EXHAUSTIVE)
