"""Retries a handler's calls while the broker is unavailable, so that finished work is not lost."""

import time
from collections.abc import Callable
from typing import Final, TypeVar

from postroom.base.policy.retry import backoff
from postroom.base.signals import Retry
from postroom.errors import BrokerError
from postroom.extend import ResultsTable, ValueRefused, running

from .outcome_rows import OutcomeRows
from .results import fenced, results

T = TypeVar("T")

RETRY_TIMEOUT: Final = 60.0
"""Seconds after which the handler gives up, and its event goes back to the queue."""
REQUEUE_DELAY: Final = 10.0


def retry_while_unavailable(act: Callable[[], T]) -> T:
    """Returns ``act()``, retrying with backoff after a BrokerError and restarting the attempt's time limit. Raises
    Retry after ``RETRY_TIMEOUT`` or a permanent error. Refused is raised at once."""
    until = time.monotonic() + RETRY_TIMEOUT
    failures = 0
    while True:
        try:
            return act()
        except ValueRefused:
            raise  # waiting would not help, so this is a failed attempt
        except BrokerError as error:
            if error.permanent or time.monotonic() > until:
                raise Retry(f"what it has done cannot be stored: {error}", after=REQUEUE_DELAY) from error
        failures += 1
        time.sleep(backoff(failures, 0.05, 1.0, 1.0))  # from 50 ms to a second, without jitter
        if (attempt := running.get()) is not None:
            attempt.restart_time_limit()


def retrying_outcomes(queue: str, epoch: str) -> OutcomeRows:
    """Returns the queue's ``OutcomeRows`` for use in a handler: its statements are fenced by the epoch of the
    handler's event, and retried by ``retry_while_unavailable``."""
    return OutcomeRows(with_retries(fenced(results(queue).table, epoch)), queue)


def with_retries(table: ResultsTable) -> ResultsTable:
    return lambda *call: retry_while_unavailable(lambda: table(*call))
