"""What a worker has done must be remembered. So if the broker is away, the worker waits for it."""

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
"""Seconds to try again. Then the event goes back to its queue."""
PAUSES: Final = 0.05, 1.0
"""Seconds between two tries: the first, and the longest."""
AFTER: Final = 10.0
"""Seconds until the event comes back."""


def patiently(act: Callable[[], T]) -> T:
    """Returns what ``act`` returns. Raises Retry if the broker is away for too long."""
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
    """``results`` for workers: it raises Retry instead of BrokerError."""
    table = results(queue).table
    return Results(lambda *call: patiently(lambda: table(*call)), queue)
