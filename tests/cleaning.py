"""Runs a worker's cleanup in the test's own process."""

import threading

from postroom.core.executor.housekeeping import Housekeeping
from postroom.extensions.results.cleanup import delete_expired
from testbed.waiting import TIMEOUT


def clean_up():
    """Runs a whole cleanup, as an executor does: on another thread, which sees only what is committed."""
    done = threading.Event()
    Housekeeping().clean_up(done.set)
    assert done.wait(TIMEOUT)


def delete_expired_results(table):
    list(delete_expired(table))


def delete_expired_rows(find_expired_rows):
    """Deletes a processor's expired rows on this thread, so also inside a test's transaction."""
    from postroom.processors.rows import delete_rows

    for rows in find_expired_rows():
        list(delete_rows(rows))
