"""Finds the tenant of a job whose headers are gone."""

from urllib.parse import unquote

from postroom.base.wire.tenants import split_id
from postroom.brokers.base import Broker
from postroom.core.history.store import last_attempt


def recorded_tenant(broker: Broker, queue: str, event_id: str) -> str:
    """Returns the tenant that the history has for a job, or else the one in its id, or an empty string."""
    attempt = last_attempt(broker, queue, event_id)
    if attempt is not None and attempt.tenant:
        return str(attempt.tenant)
    return unquote(split_id(event_id)[1])
