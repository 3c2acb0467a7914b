"""``python -m postroom``, which is told that its processes have ``MEMORY`` in all. A real limit would need root."""

import os
import runpy
from contextlib import suppress

from postroom.base.system import container
from testbed import processes

MEMORY = 1_000_000_000


def used(pid: int) -> int:
    """Returns the bytes that a process and its descendants use."""
    megabytes = 0.0
    for member in processes.tree(pid):
        with suppress(OSError):  # it has ended
            megabytes += processes.pss(member)
    return int(megabytes * 2**20)


if __name__ == "__main__":
    container.available_memory = lambda limit=None: max(0, (limit or MEMORY) - used(os.getpid()))
    runpy.run_module("postroom", run_name="__main__")
