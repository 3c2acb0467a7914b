"""Retries a worker's calls while the broker is unavailable, so that finished work is not lost."""

import time
from collections.abc import Callable
from typing import Final, TypeVar

from postroom.brokers.base import Refused
from postroom.errors import BrokerError
from postroom.queues.signals import Retry
from postroom.runtime.attempt import running

from .results import Results, results

T = TypeVar("T")

PATIENCE: Final = 60.0
"""Seconds after which the worker gives up, and its event goes back to the queue."""
PAUSES: Final = 0.05, 1.0
"""Seconds between two tries: the first, and the longest."""
AFTER: Final = 10.0
"""Seconds until that event is retried."""


def patiently(act: Callable[[], T]) -> T:
    """Calls ``act`` with backoff until it raises no BrokerError. Raises Retry if the broker stays unavailable."""
    until = time.monotonic() + PATIENCE
    pause, longest = PAUSES
    while True:
        try:
            return act()
        except Refused:
            raise  # waiting would not help, so this is a failed attempt
        except BrokerError as error:
            if error.permanent or time.monotonic() > until:
                raise Retry(f"what it has done cannot be stored: {error}", after=AFTER) from error
        time.sleep(pause)
        pause = min(2 * pause, longest)
        if (attempt := running.get()) is not None:
            attempt.restart_time_limit()


def patient_results(queue: str) -> Results:
    """Returns the queue's ``Results`` for use in a worker: its statements are retried by
    ``retry_while_unavailable``."""
    table = results(queue).table
    return Results(lambda *call: patiently(lambda: table(*call)), queue)
