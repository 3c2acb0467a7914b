"""Sends a task through the transaction of Django or SQLAlchemy, and remembers its body until the commit."""

from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

from postroom.base.system.libraries import imported
from postroom.base.wire.message import Message
from postroom.extend import UncommittedPublish, current, send_messages, uncommitted
lazy from postroom.django.outbox import transactions

lazy from .django_reports import send_report

_bodies: Final[WeakKeyDictionary[UncommittedPublish, bytes]] = WeakKeyDictionary()
"""The tasks that wait for a commit. An entry ends with its transaction."""


def send_task(queue: str, event: Message, delay: float, joins: bool, reported: BaseException | None = None) -> None:
    """Publishes a task's event. With ``joins``, it is part of the open transaction, and its body is kept for
    ``uncommitted_task`` until that ends. If the exception ``reported`` rolls it back, the task is published then."""
    send_at_once = partial(send_messages, queue, [event], delay, outbox=False)
    if not joins:
        send_at_once()
        return
    if not _is_django():
        send_messages(queue, [event], delay)
    elif reported is None:
        _send_in_django(queue, event, delay)
    else:
        send_report(partial(_send_in_django, queue, event, delay), send_at_once, reported)
    if (waiting := uncommitted(event.id)) is not None:
        _bodies[waiting] = event.body
        if reported is not None and (held := imported("postroom.sqlalchemy.held_operations")) is not None:
            held.keep_despite(waiting, reported)


def uncommitted_task(task_id: str) -> tuple[str, bytes] | None:
    """Returns the queue and the body of a task if a transaction of the caller's holds it back."""
    waiting = uncommitted(task_id)
    return (waiting.queue, _bodies[waiting]) if waiting is not None and waiting in _bodies else None


def _send_in_django(queue: str, event: Message, delay: float) -> None:
    """Publishes the event in Django's open transactions if one of their databases has an outbox, or else at once. A
    transaction without an outbox, as on a replica, is ignored, because Celery's callers expect no error there."""
    open_, with_outbox = transactions()
    using = with_outbox[0].alias if with_outbox and with_outbox[0] is not open_[0] else None
    send_messages(queue, [event], delay, outbox=bool(with_outbox or not open_), using=using)


def _is_django() -> bool:
    module = imported("postroom.django.apps")
    return module is not None and isinstance(current().database, module.DjangoDatabase)
