"""Decides which event killed an executor."""

from collections.abc import Hashable, Mapping, Sequence
from typing import Final, TypeVar

E = TypeVar("E", bound=Hashable)

# These complete the sentence "its executor …".
OVERDUE: Final = "was killed at its hard time limit"
WITH_CONSUMER: Final = "ended together with its consumer"
BY_CONSUMER: Final = "was stopped by its consumer"
REWOUND: Final = "ran it before the database lost its latest writes"


def blame(
    running: Sequence[Sequence[E]], overdue: Sequence[E], on_loop: Mapping[E, str] | None = None
) -> tuple[list[E], list[list[E]]]:
    """Returns the events that are to blame for an executor's death, and the groups that must run again in isolation.

    ``running`` has the event or batch of each busy slot. ``overdue`` are the events past their hard time limit, if
    the executor was killed for that; then no other event is blamed. ``on_loop`` has the queue of each running event
    of an async worker.

    An event that ran alone is to blame. If several ran, each runs again alone, and a batch in halves, until a single
    event kills its executor.
    """
    if on_loop and len(set(on_loop.values())) > 1 and any(event in on_loop for event in overdue):
        # A worker that blocks the shared event loop makes the async events of other queues overdue too.
        guilty, groups = blame([slot for slot in running if slot[0] not in on_loop], overdue)
        return guilty, groups + [list(slot) for slot in running if slot[0] in on_loop]
    if overdue:
        over = set(overdue)
        running = [slot for slot in running if over.intersection(slot)]
    if all(len(slot) == 1 for slot in running) and (len(running) == 1 or overdue):
        return [slot[0] for slot in running], []
    if len(running) == 1:
        batch = list(running[0])
        middle = len(batch) // 2
        return [], [batch[:middle], batch[middle:]]
    return [], [list(slot) for slot in running]


def how_it_ended(status: int) -> str:
    """Describes how a process ended, as in "exited with status 1". ``status`` is from ``waitstatus_to_exitcode``."""
    if status >= 0:
        return f"exited with status {status}"
    name = signal_name(-status)
    return f"was killed by signal {name}" + (" (out of memory?)" if name == "SIGKILL" else "")


def signal_name(number: int) -> str:
    """Returns a signal's name, such as ``SIGKILL``, or its number if it has no name."""
    import signal

    try:
        return signal.Signals(number).name
    except ValueError:
        return str(number)
