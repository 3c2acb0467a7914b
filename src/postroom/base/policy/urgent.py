"""Urgent events come first, but ordinary events that are waiting get at least one start in five."""

from typing import Final

IN_A_ROW: Final = 4  # urgent events before an ordinary one gets a turn


def urgent_quota(taken_count: int, count: int) -> int:
    """Returns how many of the next ``count`` events may be urgent while ordinary ones wait. ``taken_count`` is the
    number of events taken so far."""
    cycle_length = IN_A_ROW + 1  # Each cycle ends with the turn of an ordinary event.
    ordinary_turns = (taken_count + count) // cycle_length - taken_count // cycle_length
    return count - ordinary_turns
