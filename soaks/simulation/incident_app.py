"""The application of ``diagnosis``. Its workers fail or hang until the file that their event names exists."""

import time
from pathlib import Path

from postroom import Queue, assign_queue


@assign_queue(Queue("fails", str, backoff=3600))
def fail(repaired: str) -> None:
    if not Path(repaired).exists():
        raise ConnectionError("the server is down")


@assign_queue(Queue("hangs", str))
def hang(repaired: str) -> None:
    while not Path(repaired).exists():
        time.sleep(1)
