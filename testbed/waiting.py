"""How long tests wait for something. The times are so long that even a busy machine needs less.

A passing test never waits that long. If a test must check that something happens *soon*, it sets its own limit.
"""

import time
import urllib.error
import urllib.request
from collections.abc import Callable

PATIENCE = 60.0
"""Seconds until what is awaited counts as never come."""

STARTING = 120.0
"""Seconds until a server counts as one that cannot start: several start at once, each with seconds of work to do."""

PATIENT_SETTINGS = {"POSTROOM_PUBLISH_TIMEOUT": str(PATIENCE / 2)}
"""The environment of programs that tests start. A first publish creates queues or tables, which on a busy machine
takes longer than the default timeout. A test of that timeout sets its own."""


def eventually(true: Callable[[], object], what: object = "it has not come true", seconds: float = PATIENCE) -> None:
    """Waits until something is so, asking again and again, and less often with time, or if a question takes long: it
    costs the processor that the answer needs. ``what``: what is said if it never is; a function is called then."""
    began = asked = time.monotonic()
    while not true():
        answered = time.monotonic()
        waited = answered - began
        assert waited < seconds, f"not within {seconds:g} s: {what() if callable(what) else what}"
        time.sleep(min(max(0.005 + waited / 20, 3 * (answered - asked)), 0.3))
        asked = time.monotonic()


def answers(url: str) -> bool:
    """Whether a web server answers there, whatever it says."""
    try:
        urllib.request.urlopen(url, timeout=PATIENCE).close()
    except urllib.error.HTTPError:
        return True
    except OSError:
        return False
    return True
