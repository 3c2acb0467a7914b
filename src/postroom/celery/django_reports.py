"""Sends a task from an ``except`` block also if that exception rolls Django's transaction back.

Django has no callback for a rollback, so the first such task wraps three methods of its connections.
"""

import logging
import sys
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.db import DatabaseError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from msgspec import Struct

from postroom.base.exception_groups import stems_from
from postroom.errors import PostroomError

log = logging.getLogger("postroom")


class _Report(Struct, eq=False):
    """A task that was sent while ``error`` was handled. ``is_due``: that exception has doomed its transaction."""

    error: BaseException
    send_at_once: Callable[[], None]
    is_due: bool = False
    is_settled: bool = False


_reports: Final[WeakKeyDictionary[Any, dict[_Report, set[str]]]] = WeakKeyDictionary()
"""The reports of each connection, with the savepoints that were open when they were sent."""


def send_report(send: Callable[[], None], send_at_once: Callable[[], None], error: BaseException) -> None:
    """Calls ``send``, which joins the open transactions, and ``send_at_once`` after ``error`` has rolled one back.
    If a transaction has failed already, it calls only ``send_at_once``."""
    in_atomic = [connection for connection in connections.all(initialized_only=True) if connection.in_atomic_block]
    if any(connection.needs_rollback for connection in in_atomic):
        send_at_once()
        return
    try:
        send()
    except DatabaseError:
        if not isinstance(error, DatabaseError):
            raise
        send_at_once()  # PostgreSQL refuses all statements after one has failed.
        return
    report = _Report(error, send_at_once)
    for connection in in_atomic:
        _follow_rollbacks()
        reports = _reports.setdefault(connection, {})
        reports[report] = set(connection.savepoint_ids)
        connection.on_commit(partial(reports.pop, report, None))


@cache
def _follow_rollbacks() -> None:
    _call_after("rollback", _rolled_back)
    _call_after("savepoint_rollback", _rolled_back)
    _call_after("set_rollback", _doomed)


def _call_after(name: str, callback: Callable[..., None]) -> None:
    method = getattr(BaseDatabaseWrapper, name)

    @wraps(method)
    def wrapper(connection: Any, *args: Any, **kwargs: Any) -> None:
        try:
            method(connection, *args, **kwargs)
        finally:
            callback(_reports.get(connection, {}), *args, **kwargs)

    setattr(BaseDatabaseWrapper, name, wrapper)


def _doomed(reports: dict[_Report, set[str]], rollback: bool) -> None:
    """An exception handler may call ``set_rollback`` and then return, as that of Django REST framework does."""
    for report in reports:
        report.is_due = rollback and (report.is_due or stems_from(sys.exception(), report.error))


def _rolled_back(reports: dict[_Report, set[str]], sid: str | None = None) -> None:
    for report in [report for report, savepoints in reports.items() if sid is None or sid in savepoints]:
        del reports[report]
        is_due = not report.is_settled and (report.is_due or stems_from(sys.exception(), report.error))
        report.is_settled = True
        if is_due:
            try:
                report.send_at_once()
            except PostroomError:  # It must not hide the cause of the rollback.
                log.exception("a task that reports a failure could not be sent after the rollback")
