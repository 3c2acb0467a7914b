"""Sends a task through the transaction of Django or SQLAlchemy, and remembers which tasks wait for its commit."""

import sys
from typing import Any, Final
from weakref import WeakKeyDictionary

from msgspec import Struct

from postroom.publish.publish import send
from postroom.runtime.runtime import current
from postroom.wire.message import Message


class Uncommitted(Struct):
    """A task that waits for a commit. It is also a callback for ``on_commit`` that does nothing, so that Django keeps
    it for as long as the task waits."""

    queue: str
    event: Message

    def __call__(self) -> None:
        pass


_in_sessions: Final[WeakKeyDictionary[Any, dict[str, Uncommitted]]] = WeakKeyDictionary()
"""The tasks that have joined each session since it last held nothing, by id."""


def send_task(queue: str, event: Message, delay: float, joins: bool) -> None:
    """Publishes the event, with ``joins`` as part of the open transaction."""
    if joins and _is_django():
        _send_in_django(queue, event, delay)
        return
    for use in _sessions()[:1] if joins else ():
        if not _is_holding(use):
            _in_sessions.pop(use, None)
        _in_sessions.setdefault(use, {})[event.id] = Uncommitted(queue, event)
    send(queue, [event], delay, joins, None, None)


def uncommitted(task_id: str) -> Uncommitted | None:
    """Returns the task if a transaction of the caller's holds it back."""
    if not _is_django():
        uses = (use for use in _sessions() if task_id in _in_sessions.get(use, ()) and _is_holding(use))
        return next((_in_sessions[use][task_id] for use in uses), None)
    from django.db import connections

    callbacks = (each[1] for its in connections.all(initialized_only=True) for each in its.run_on_commit)
    return next((each for each in callbacks if isinstance(each, Uncommitted) and each.event.id == task_id), None)


def _send_in_django(queue: str, event: Message, delay: float) -> None:
    """A transaction on a database without an outbox, such as a replica, is passed over: Celery's callers do not
    expect an error there."""
    from postroom.django.outbox import transactions

    open_, with_outbox = transactions()
    joined = with_outbox[0] if with_outbox else None
    send(queue, [event], delay, bool(with_outbox or not open_), joined and joined.alias, None)
    if joined is not None and joined.in_atomic_block and not joined.atomic_blocks[-1]._from_testcase:
        joined.on_commit(Uncommitted(queue, event))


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
