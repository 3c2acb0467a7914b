"""Writes down how long after its publish each event's consume began."""

import time
from typing import Any

from postroom import Queue, assign_queue
from testbed.apps.record import record

wake: Queue[dict[str, Any]] = Queue("wake", dict[str, Any])


@assign_queue(wake)
def work(event: dict[str, Any]) -> None:
    record(f"{time.monotonic() - event['sent']}", "waits")
