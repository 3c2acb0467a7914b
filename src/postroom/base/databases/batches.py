"""Deletes a backlog in batches, in one process at a time, without a lock."""

from collections.abc import Callable, Generator

Batches = Generator[None]
"""Work that yields after each small batch. Its caller may rest there, or close it."""


def delete_in_batches(oldest: Callable[[], object], delete: Callable[[], int]) -> Batches:
    """Calls ``delete`` until nothing is left. It deletes some of the oldest rows, and returns their number.
    ``oldest`` identifies the oldest row, and returns a false value if there is none. So an idle call only reads.

    If the oldest row has gone during a rest, another process is at work, and this one leaves the backlog to it. The
    process that has deleted last sees no change, so one of them always continues."""
    oldest_row = oldest()
    while oldest_row and delete():
        oldest_row = oldest()
        if oldest_row:
            yield
            if oldest() != oldest_row:
                return
