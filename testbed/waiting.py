"""Timeouts and polling for tests.

The timeouts are long enough for a busy machine, and only a failing test reaches them. A test that checks how soon
something happens sets its own.
"""

import time
import urllib.error
import urllib.request
from collections.abc import Callable

TIMEOUT = 60.0
"""The default number of seconds to wait for a condition, a process or a response."""

STARTUP_TIMEOUT = 120.0
"""The number of seconds to wait for a server to start. It is longer, because several may start at once."""

CHILD_ENVIRONMENT = {"POSTROOM_PUBLISH_TIMEOUT": str(TIMEOUT / 2)}
"""Environment variables for the programs that tests start. A first publish creates queues or tables, which on a busy
machine takes longer than the default timeout. A test of that timeout sets its own."""

MIN_POLL_INTERVAL = 0.005
MAX_POLL_INTERVAL = 0.3


def eventually(
    condition: Callable[[], object], message: object = "the condition is still false", timeout: float = TIMEOUT
) -> None:
    """Polls until ``condition()`` is true, and fails the test with ``message`` after ``timeout`` seconds.

    If ``message`` is a function, it is called at the failure. The interval grows with the time spent waiting and
    with the cost of a poll, which leaves the CPU to the code under test.
    """
    started_at = polled_at = time.monotonic()
    while not condition():
        now = time.monotonic()
        elapsed_seconds = now - started_at
        assert elapsed_seconds < timeout, f"not within {timeout:g} s: {message() if callable(message) else message}"
        interval = max(MIN_POLL_INTERVAL + elapsed_seconds / 20, 3 * (now - polled_at))
        time.sleep(min(interval, MAX_POLL_INTERVAL))
        polled_at = time.monotonic()


def is_serving(url: str) -> bool:
    """Returns whether a web server responds at the URL, with any status."""
    try:
        urllib.request.urlopen(url, timeout=TIMEOUT).close()
    except urllib.error.HTTPError:
        return True
    except OSError:
        return False
    return True
