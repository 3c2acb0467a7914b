"""Retries a handler's calls while the broker is unavailable, so that finished work is not lost."""

import time
from collections.abc import Callable
from typing import Final

from postroom.base.policy.retry import backoff
from postroom.base.signals import Retry
from postroom.errors import BrokerError
from postroom.extend import ResultsTable, ValueRefused, running

from .results import fenced, results

RETRY_TIMEOUT: Final = 60.0
"""Seconds after which the handler gives up, and its event goes back to the queue."""
REQUEUE_DELAY: Final = 10.0
FIRST_BACKOFF: Final = 0.05
MAX_BACKOFF: Final = 1.0
_NO_JITTER: Final = 1.0


def retry_while_unavailable[T](operation: Callable[[], T]) -> T:
    """Calls an operation until it raises no BrokerError, and returns its result. Each retry restarts the attempt's
    time limit. Raises Retry after ``RETRY_TIMEOUT`` or a permanent error. ValueRefused is raised at once."""
    deadline = time.monotonic() + RETRY_TIMEOUT
    failures = 0
    while True:
        try:
            return operation()
        except ValueRefused:
            raise  # Waiting would not help, so this is a failed attempt.
        except BrokerError as error:
            if error.permanent or time.monotonic() > deadline:
                raise Retry(f"what it has done cannot be stored: {error}", after=REQUEUE_DELAY) from error
        failures += 1
        time.sleep(backoff(failures, FIRST_BACKOFF, _NO_JITTER, MAX_BACKOFF))
        attempt = running.get()
        if attempt is not None:
            attempt.restart_time_limit()


def handler_table(queue: str, epoch: str) -> ResultsTable:
    """Returns the table for a handler, whose statements are retried, and fenced by the epoch of its event."""
    return with_retries(fenced(results(queue).table, epoch))


def with_retries(table: ResultsTable) -> ResultsTable:
    """Returns a view of the table whose statements are retried by ``retry_while_unavailable``."""
    return lambda *arguments: retry_while_unavailable(lambda: table(*arguments))
