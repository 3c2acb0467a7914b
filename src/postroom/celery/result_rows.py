"""Runs the statements of the result backend on the table ``results``.

All rows have the queue name ``celery-results``, which is no real queue. The column ``event`` has Celery's key.
"""

import hashlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.extend import broker, running
from postroom.extensions.results.results import results
from postroom.extensions.results.retrying import retry_while_unavailable

MAX_KEY_LENGTH: Final = 128
"""The width of the column ``event`` in the application's database."""

_INSERT: Final = """
INSERT INTO results (queue, event, step, item, state, source, body, at, expires)
VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s) ON CONFLICT DO NOTHING
"""
_FORGET: Final = "DELETE FROM results WHERE queue = %s AND event = %s"


def select(statement: str, *values: object) -> list[tuple[Any, ...]]:
    return list(_run(statement, values, True, False))


def change(statement: str, *values: object, idempotent: bool = True) -> int:
    """Returns the number of rows that the statement has changed."""
    return int(_run(statement, values, idempotent, True))


def insert(
    event: str,
    step: str = "",
    item: int = 0,
    *,
    state: int = 0,
    source: str = "",
    body: bytes = b"",
    expires: float | None = None,
) -> bool:
    """Inserts a row, by default the key's own. Returns False if it exists. The other rows expire with that one."""
    return bool(change(_INSERT, CELERY_RESULTS, event, step, item, state, source, body, time.time(), expires))


def forget(event: str) -> None:
    change(_FORGET, CELERY_RESULTS, event)


def expiry(seconds: float | None) -> float | None:
    """Returns the value of the column ``expires``. In Celery's settings, 0 and None mean for ever."""
    return time.time() + seconds if seconds else None


def shortened(key: str | bytes) -> str:
    """Returns a key as text that fits its column. MariaDB would cut a long key without an error."""
    text = key if isinstance(key, str) else key.decode()
    return text if len(text) <= MAX_KEY_LENGTH else hashlib.sha256(text.encode()).hexdigest()


def _run(statement: str, values: tuple[object, ...], idempotent: bool, changes: bool) -> Any:
    """Runs a statement. A worker waits while the table is unavailable, so that its finished work is not lost."""
    table = broker().results
    run = partial(_in_application if table is None else table, statement, values, changes)
    return retry_while_unavailable(run) if idempotent and running.get() is not None else run()


def _in_application(statement: str, values: tuple[object, ...], changes: bool) -> Any:
    """Runs a statement in the application's database. Celery lets async code block, but Django does not."""
    run = partial(results(CELERY_RESULTS).table, statement, values, changes)
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or asyncio._get_running_loop() is None:
        return run()
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()
