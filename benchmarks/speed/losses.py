"""Finds lost jobs after a measurement that does not run them all."""

from collections.abc import Collection
from contextlib import closing

from testbed.scene import Scene, until
from testbed.waiting import TIMEOUT


def purge_backlog(here: Scene, queues: Collection[str], *, expected: int) -> None:
    """Empties queues that have no worker. Raises RuntimeError if they held fewer jobs than expected.

    It purges because a broker's figures may be estimates, and repeats that because the jobs of a stopped worker may
    take a moment to return."""
    purged = 0
    with closing(here.broker()) as broker:

        def has_found_all() -> bool:
            nonlocal purged
            purged += sum(broker.purge(queue) for queue in queues)
            return purged >= expected

        if not until(has_found_all, TIMEOUT, pause=0.2):
            raise RuntimeError(f"jobs of {', '.join(queues)} are lost: {purged} wait instead of {expected}")
