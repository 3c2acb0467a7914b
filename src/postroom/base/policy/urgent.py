"""Urgent events come first, but ordinary events that are waiting get at least one start in five."""

from typing import Final

IN_A_ROW: Final = 4  # urgent events before an ordinary one gets a turn


def urgent_quota(taken: int, most: int) -> int:
    """Returns how many of the next ``most`` events may be urgent while ordinary ones wait. ``taken`` is the number of
    events taken so far."""
    turns = IN_A_ROW + 1
    return most - ((taken + most) // turns - taken // turns)
