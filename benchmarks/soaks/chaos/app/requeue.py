"""Requeues a few dead letters of the queue in its argument, which nobody has requeued before.

It is a process of its own, as for an operator: a command that runs inside a publisher can end the connection that
its relay is using, which is a fault that the history would not show.
"""

import contextlib
import sys
import time

from benchmarks.soaks.chaos.history import Requeue, write

from .commands import dead_letters, postroom
from .queues import repaired


def main(queue: str) -> None:
    # A child flow is resumed by requeuing its parent.
    for letter in [each for each in dead_letters(queue) if not each.id.startswith("step-")][-3:]:
        with contextlib.suppress(FileExistsError):
            repaired(letter.id).touch(exist_ok=False)
            write(Requeue(time.monotonic(), letter.id))
            postroom("dead", "requeue", queue, letter.id)


if __name__ == "__main__":
    main(sys.argv[1])
