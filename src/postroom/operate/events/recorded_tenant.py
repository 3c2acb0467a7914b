"""Finds the tenant of a job whose headers are gone."""

from contextlib import suppress
from urllib.parse import unquote

from postroom.base.wire.tenants import split_id
from postroom.brokers.base import Broker
from postroom.core.history.store import store_of
from postroom.errors import PostroomError


def recorded_tenant(broker: Broker, queue: str, event_id: str) -> str:
    """Returns the tenant that the history has for a job, or else the one in its id, or an empty string."""
    with suppress(PostroomError):
        attempt = store_of(broker).last_attempt(queue, event_id)
        if attempt is not None and attempt.tenant:
            return str(attempt.tenant)
    return unquote(split_id(event_id)[1])
