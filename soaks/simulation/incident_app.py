"""The application of ``diagnosis``. Its workers fail or hang until the file that their event names exists."""

import os
import time
from pathlib import Path

from postroom import Queue, Worker, assign_queue


@assign_queue(Queue("fails", str, backoff=3600), concurrency=3)
def fail(repaired: str) -> None:
    if not Path(repaired).exists():
        raise ConnectionError("the server is down")


@assign_queue(Queue("hangs", str), concurrency=3)
def hang(repaired: str) -> None:
    while not Path(repaired).exists():
        time.sleep(1)


@assign_queue(Queue("starts", str))
class Start(Worker[str]):
    """It cannot start while the file that ``BROKEN_RELEASE`` names exists, so a reload fails."""

    def start(self) -> None:
        if Path(os.environ["BROKEN_RELEASE"]).exists():
            raise ConnectionError("the release is broken")

    def consume(self, event: str) -> None:
        pass
