"""Requeues a few dead letters of the queue in its argument, which nobody has requeued before.

It is a process of its own, as for an operator: a command that runs inside a publisher can end the connection that
its relay is using, which is a fault that the history would not show.
"""

import contextlib
import sys
import time

from soaks.chaos.history import History, Publish, Requeue, Retried, write
from testbed.apps.record import folder

from .commands import dead_letters, postroom, search
from .queues import PLAN, repaired


def main(queue: str) -> None:
    by_search = any(workload.queue == queue and workload.retries_by_search for workload in PLAN.workloads)
    letters = dead_letters(queue)
    # The history knows neither the tasks of Celery's schedule nor child flows, whose parents are requeued instead.
    published = {each.event: each for each in History(folder()).read() if isinstance(each, Publish)}
    for letter in [each for each in letters if each.id in published][-3:]:
        with contextlib.suppress(FileExistsError):
            repaired(letter.id).touch(exist_ok=False)
            write(Requeue(time.monotonic(), letter.id))
            if by_search and published[letter.id].has_order:
                found = search(letter.id, "--state", "dead", "--retry", "--yes")
                write(Retried(time.monotonic(), letter.id, found))
            else:
                postroom("dead", "requeue", queue, letter.id)


if __name__ == "__main__":
    main(sys.argv[1])
