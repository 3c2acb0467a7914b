"""Waits until new workers have finished the work that follows their start."""

import os
import time
from pathlib import Path

from postroom.core.consumer import unimported_search
from testbed.processes import tree
from testbed.waiting import STARTUP_TIMEOUT, eventually


def wait_for_searches() -> None:
    """Waits until the workers that are consuming have ended their search for unimported jobs. Here that search reads
    the whole repository, and its process would distort a measurement of idle workers, or of many."""
    time.sleep(unimported_search.START_DELAY + 1)
    eventually(lambda: not any(map(_is_search, tree(os.getpid()))), "a search does not end", STARTUP_TIMEOUT)


def _is_search(pid: int) -> bool:
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:  # The process has ended.
        return False
    return unimported_search.__name__.encode() in command
