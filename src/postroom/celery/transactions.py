"""Sends a task through the transaction of Django or SQLAlchemy, and remembers which tasks wait for its commit."""

import sys
from typing import Any, Final
from weakref import WeakKeyDictionary

from msgspec import Struct

from postroom.publish.publish import send
from postroom.runtime.runtime import current
from postroom.wire.message import Message


class _Mark(Struct):
    """A callback for ``on_commit`` that does nothing. Django keeps it for as long as the task waits for a commit."""

    task_id: str

    def __call__(self) -> None:
        pass


_in_sessions: Final[WeakKeyDictionary[Any, set[str]]] = WeakKeyDictionary()
"""The ids of the tasks that have joined each session since it last held nothing."""


def send_task(queue: str, event: Message, delay: float, joins: bool) -> None:
    """Publishes the event, with ``joins`` as part of the open transaction."""
    if joins and _is_django():
        _send_in_django(queue, event, delay)
        return
    for use in _sessions()[:1] if joins else ():
        if not _is_holding(use):
            _in_sessions.pop(use, None)
        _in_sessions.setdefault(use, set()).add(event.id)
    send(queue, [event], delay, joins, None, None)


def waits_for_commit(task_id: str) -> bool:
    """Returns whether a transaction of the caller's holds this task back."""
    if not _is_django():
        return any(task_id in _in_sessions.get(use, ()) and _is_holding(use) for use in _sessions())
    from django.db import connections

    mark = _Mark(task_id)
    return any(mark == each[1] for its in connections.all(initialized_only=True) for each in its.run_on_commit)


def _send_in_django(queue: str, event: Message, delay: float) -> None:
    """A transaction on a database without an outbox, such as a replica, is passed over: Celery's callers do not
    expect an error there."""
    from postroom.django.outbox import transactions

    open_, with_outbox = transactions()
    joined = with_outbox[0] if with_outbox else None
    send(queue, [event], delay, bool(with_outbox or not open_), joined and joined.alias, None)
    if joined is not None and joined.in_atomic_block and not joined.atomic_blocks[-1]._from_testcase:
        joined.on_commit(_Mark(event.id))


def _is_django() -> bool:
    module = sys.modules.get("postroom.django.apps")
    return module is not None and isinstance(current().database, module.DjangoDatabase)


def _sessions() -> list[Any]:
    """Returns the open sessions of SQLAlchemy, beginning with the one that a publish joins."""
    binding = getattr(current().database, "binding", None)
    if binding is None:
        return []
    from postroom.sqlalchemy.sessions import candidates

    return candidates(binding)


def _is_holding(use: Any) -> bool:
    from postroom.sqlalchemy.held import is_holding

    return is_holding(use)
