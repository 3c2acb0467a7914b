"""Notices the end of the caller's transaction, to wake consumers and the background relay.

A wake after a rollback is harmless. A missed one only delays an event, because consumers and ``postroom relay`` poll.
"""

import logging
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final
from weakref import WeakKeyDictionary
lazy import asyncio

from postroom.base.databases.connections import IDLE, is_in_transaction

from .rows import Transaction

log = logging.getLogger("postroom")

WATCH_TIMEOUT: Final = 30.0
"""Seconds for which the transaction of an async connection is watched."""

MAX_NAMED: Final = 10
"""How many events of a session are remembered, to name them in a warning."""

_WAKES: Final = "postroom.wakes"
_WRITTEN: Final = "postroom.written"

_Wakes = list[Callable[[], None]]

_watched: WeakKeyDictionary[Any, dict[int, _Wakes]] = WeakKeyDictionary()
"""For each event loop, the wakes that wait for an async connection, by its ``id``."""


def wake_after_commit(transaction: Transaction) -> None:
    """Arranges that the transaction's ``wakes`` are called when it ends. A blocking driver without SQLAlchemy does
    not report that, so there they are called only for psycopg in autocommit, and at once."""
    connection = transaction.connection
    core = transaction.core
    wakes = transaction.wakes
    if (deferred_wakes := getattr(core, "after_real_commit", None)) is not None:  # in the transaction of ``once``
        deferred_wakes += wakes
        return
    if core is not None and connection is not core:
        _after_session(connection, transaction)
        if connection.bind is not core:
            return  # otherwise the connection's owner may commit later than the session
    if not wakes:
        return
    if core is not None:
        _after_connection(core, wakes)
        core_transaction = core.get_transaction() if transaction.is_async else None
        if core_transaction is not None:
            _watch(core, lambda: bool(core_transaction.is_active), wakes)
    elif transaction.is_async:
        _watch(connection, lambda: bool(is_in_transaction(connection)), wakes)
    elif getattr(getattr(connection, "info", None), "transaction_status", None) == IDLE:
        _wake(wakes)


def wake_after_session(session: Any) -> None:
    """Calls the wakes of a session that has committed, for a listener that may run before this module's."""
    _wake(session.info.get(_WAKES, []))


def _wake(wakes: _Wakes) -> None:
    while wakes:
        wakes.pop()()


# SQLAlchemy's Session


def _after_session(session: Any, transaction: Transaction) -> None:
    if _WAKES not in session.info:
        session.info |= {_WAKES: [], _WRITTEN: []}
        _listen_once(import_module("sqlalchemy.orm").Session, "after_commit", _on_commit_or_rollback)
        _listen_once(import_module("sqlalchemy.orm").Session, "after_rollback", _on_commit_or_rollback)
        _listen_once(import_module("sqlalchemy.orm").Session, "after_transaction_end", _on_transaction_end)
    session.info[_WAKES] += transaction.wakes
    if session.bind is not transaction.core:
        written = session.info[_WRITTEN]
        written += transaction.written[: MAX_NAMED - len(written)]


def _on_commit_or_rollback(session: Any) -> None:
    if _WRITTEN in session.info and not session.in_nested_transaction():
        session.info[_WRITTEN].clear()


def _on_transaction_end(session: Any, transaction: Any) -> None:
    if transaction.parent is None and _WAKES in session.info:
        wake_after_session(session)
        while session.info[_WRITTEN]:
            log.warning("%s is discarded, because its session ended without a commit", session.info[_WRITTEN].pop(0))


# SQLAlchemy's Connection, whose event "commit" comes before the commit


def _after_connection(connection: Any, wakes: _Wakes) -> None:
    connection.info.setdefault(_WAKES, []).extend(wakes)
    _listen_once(import_module("sqlalchemy.pool").Pool, "checkin", _on_checkin)
    _listen_once(connection, "begin", _on_begin)


def _on_checkin(_: Any, record: Any) -> None:
    if record is not None:
        _wake(record.info.get(_WAKES, []))


def _on_begin(connection: Any) -> None:
    _wake(connection.info.get(_WAKES, []))


def _listen_once(target: Any, name: str, listener: Callable[..., None]) -> None:
    event = import_module("sqlalchemy").event
    if not event.contains(target, name, listener):
        event.listen(target, name, listener)


# Async connections, which have no hook for the commit


def _watch(connection: Any, is_open: Callable[[], bool], wakes: _Wakes) -> None:
    """Polls ``is_open`` on the event loop, less often with time, and calls the ``wakes`` when the transaction has
    ended or after ``WATCH_TIMEOUT``. It sends nothing to the database."""
    key = id(connection)
    loop = asyncio.get_running_loop()
    began = time.monotonic()
    watched = _watched.setdefault(loop, {})
    if key in watched:
        watched[key] += wakes
        return

    def poll() -> None:
        waited = time.monotonic() - began
        if waited < WATCH_TIMEOUT and is_open():
            # The interval grows from 1 ms to 100 ms.
            loop.call_later(min(0.001 + waited / 4, 0.1), poll)
        else:
            _wake(watched.pop(key))

    watched[key] = list(wakes)
    poll()
