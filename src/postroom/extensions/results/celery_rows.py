"""The rows of Celery's result backend. ``chord_rows`` runs its statements through this module too.

All rows have the queue name ``celery-results``, which is no real queue. The column ``event`` has Celery's key.
"""

import hashlib
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from postroom.base.system.isolated_threads import IsolatedThreadPool
from postroom.base.system.threads import is_on_a_loop
from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.extend import broker, running

from .cleanup import delete_expired
from .results import ADD, IS_OWN, SET_OWN, make_placeholders, results, split_ids
from .retries import retry_while_unavailable
from .states import ResultState

MAX_KEY_LENGTH: Final = 128
"""The width of the column ``event`` in the application's database."""

_FORGET: Final = "DELETE FROM results WHERE queue = %s AND event = %s"
_REPLACE: Final = f"{SET_OWN} AND (state <> {ResultState.DONE:d} OR expires < %s)"
_READ: Final = f"""
SELECT event, body FROM results
WHERE queue = %s AND event IN ({{}}) AND {IS_OWN} AND (expires IS NULL OR expires >= %s)
"""  # noqa: S608


def store(key: str | bytes, state: ResultState, body: bytes, hashes: str, seconds: float | None) -> None:
    """Stores a key's value and the hashes of its task's arguments for ``seconds``, unless it has a success that has
    not expired."""
    event = shorten_key(key)
    expires = expiry(seconds)
    add = partial(insert, event, state=int(state), source=hashes, body=body, expires=expires)
    if add():
        return
    now = time.time()
    if not change(_REPLACE, int(state), hashes, body, now, expires, CELERY_RESULTS, event, now):
        add()  # The row may have been deleted meanwhile.


def load(keys: Sequence[str | bytes]) -> list[bytes | None]:
    """Returns the value of each key, or None if it has none or that has expired."""
    events = [shorten_key(key) for key in keys]
    bodies: dict[str, bytes] = {}
    for batch in split_ids(events):
        rows = select(_READ.format(make_placeholders(batch)), CELERY_RESULTS, *batch, time.time())
        for event, body in rows:
            bodies[event] = bytes(body)
    return [bodies.get(event) for event in events]


def forget(key: str | bytes) -> None:
    """Deletes all rows of a key."""
    change(_FORGET, CELERY_RESULTS, shorten_key(key))


def delete_all_expired() -> None:
    """Deletes the expired rows of the whole table."""
    for _ in delete_expired(results(CELERY_RESULTS).table):
        pass


# ``chord_rows`` also uses the following functions.


def select(statement: str, *values: object) -> list[tuple[Any, ...]]:
    return list(_run(statement, values, idempotent=True, changes=False))


def change(statement: str, *values: object, idempotent: bool = True) -> int:
    """Runs a statement, and returns the number of changed rows. A handler retries an ``idempotent`` statement while
    the table is unavailable."""
    return int(_run(statement, values, idempotent=idempotent, changes=True))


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
    """Inserts a row for the key ``event``, by default its own row, and returns False if the row exists. A key's other
    rows expire with its own row."""
    return bool(change(ADD, CELERY_RESULTS, event, expires, step, item, state, source, body, time.time()))


def expiry(seconds: float | None) -> float | None:
    """Returns the time ``seconds`` from now, for the column ``expires``. Returns None for 0 and None, which mean for
    ever in Celery's settings."""
    if not seconds:
        return None
    return time.time() + seconds


def shorten_key(key: str | bytes) -> str:
    """Returns a key as text, or its hash if it is too long for its column. MariaDB would cut it without an error."""
    text = key if isinstance(key, str) else key.decode()
    if len(text) <= MAX_KEY_LENGTH:
        return text
    return hashlib.sha256(text.encode()).hexdigest()


def _run(statement: str, values: tuple[object, ...], *, idempotent: bool, changes: bool) -> Any:
    """Runs a statement, and returns the number of changed rows if it ``changes`` some, or else the rows. A handler
    retries an ``idempotent`` one while the table is unavailable, so that its finished work is not lost."""
    table = broker().results
    if table is None:
        table = _run_in_application_database
    run = partial(table, statement, values, changes)
    if idempotent and running.get() is not None:
        return retry_while_unavailable(run)
    return run()


def _run_in_application_database(statement: str, values: Sequence[object], changes: bool) -> Any:
    """Runs a statement in the application's database, on another thread if an event loop runs on this one. Celery
    lets async code block, but Django does not."""
    run = partial(results(CELERY_RESULTS).table, statement, values, changes)
    if not is_on_a_loop():
        return run()
    with IsolatedThreadPool(1) as thread:
        return thread.submit(run).result()
