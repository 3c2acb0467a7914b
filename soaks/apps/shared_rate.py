"""For the soak ``shared-rate``: two jobs on one queue, which write down when they begin."""

import time

from postroom import Queue, job
from testbed.apps.record import record

RATE = 10

github = Queue("github", rate=f"{RATE}/s")


@job(queue=github, concurrency=4)
def star(number: int) -> None:
    record(f"star {number} {time.monotonic():.4f}", "calls")


@job(queue=github)
def sync(repository: str) -> None:
    record(f"sync {repository} {time.monotonic():.4f}", "calls")
