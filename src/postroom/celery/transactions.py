"""Sends a task through the transaction of Django or SQLAlchemy, and remembers its body until the commit."""

from typing import Final
from weakref import WeakKeyDictionary

from postroom.base.system.libraries import imported
from postroom.base.wire.message import Message
from postroom.extend import UncommittedPublish, current, send_messages, uncommitted

_bodies: Final[WeakKeyDictionary[UncommittedPublish, bytes]] = WeakKeyDictionary()
"""The tasks that wait for a commit. An entry ends with its transaction."""


def send_task(queue: str, event: Message, delay: float, joins: bool) -> None:
    """Publishes a task's event. With ``joins``, it is part of the open transaction, and its body is kept for
    ``uncommitted_task`` until that ends."""
    if joins and _is_django():
        _send_in_django(queue, event, delay)
    else:
        send_messages(queue, [event], delay, outbox=joins, using=None, connection=None)
    if joins and (waiting := uncommitted(event.id)) is not None:
        _bodies[waiting] = event.body


def uncommitted_task(task_id: str) -> tuple[str, bytes] | None:
    """Returns the queue and the body of a task if a transaction of the caller's holds it back."""
    waiting = uncommitted(task_id)
    return (waiting.queue, _bodies[waiting]) if waiting is not None and waiting in _bodies else None


def _send_in_django(queue: str, event: Message, delay: float) -> None:
    """Publishes the event in the first open transaction of Django whose database has an outbox, or else at once. A
    transaction without an outbox, as on a replica, is ignored, because Celery's callers expect no error there."""
    from postroom.django.outbox import transactions

    open_, with_outbox = transactions()
    joined = with_outbox[0] if with_outbox else None
    send_messages(
        queue, [event], delay, outbox=bool(with_outbox or not open_), using=joined and joined.alias, connection=None
    )


def _is_django() -> bool:
    module = imported("postroom.django.apps")
    return module is not None and isinstance(current().database, module.DjangoDatabase)
