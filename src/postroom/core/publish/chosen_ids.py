"""Gives an id that the application has chosen to the job's tenant.

Middleware may set the header ``tenant``. So the tenant is known only just before the message is sent, and until then
the message is a ``Draft``.
"""

from collections.abc import Callable

from postroom.base.wire.message import MAX_ID_LENGTH, Message, check_id
from postroom.base.wire.tenants import MARK, is_chosen, split_id, tenant_of, whole_id
from postroom.errors import PostroomError


class Draft(Message):
    """A message that depends on its tenant. ``complete`` is called with it when its headers are final. It may change
    the message, or raise PostroomError."""

    complete: Callable[[Message], None]


def give_id_to_tenant(queue: str, job: str, message: Message) -> None:
    """Makes the message's id whole. Raises PostroomError if it gets too long, or belongs to another tenant."""
    tenant = tenant_of(message.headers)
    if not tenant:
        if is_chosen(message.id) and split_id(message.id)[1]:
            raise PostroomError(
                f"the id {message.id!r} for queue {queue!r} names a tenant, but the job has none: enqueue it for "
                f"that tenant, or choose an id without {MARK!r}"
            )
        return
    event_id = whole_id(message.id, tenant, job)
    if len(event_id) > MAX_ID_LENGTH:
        raise PostroomError(
            f"the id {event_id!r} for queue {queue!r} has {len(event_id)} characters with its tenant, and the limit "
            f"is {MAX_ID_LENGTH}: choose a shorter one"
        )
    check_id(queue, event_id)
    message.id = event_id
