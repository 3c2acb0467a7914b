"""Finds the waiting jobs that release 0.11 and earlier have stored for a tenant, under an id without that tenant."""

import math
import time
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.base.wire.states import EventState
from postroom.base.wire.tenants import is_chosen, split_id, tenant_of
from postroom.core.runtime.runtime import current
lazy from postroom.brokers.base import Broker
lazy from postroom.brokers.interface.inspection import InspectedEvent, MissingQueue

FIRST_INTERVAL: Final = 30.0
"""Seconds after which RabbitMQ's delayed jobs are read again. This doubles each time, because further jobs of that
kind appear only during the upgrade."""


class _DelayedJobs(Struct):
    """The ids of a queue's delayed jobs that may have a tenant which they do not name."""

    ids: set[str] = set()
    read_again_at: float = -math.inf
    interval: float = FIRST_INTERVAL


_delayed_jobs: Final[WeakKeyDictionary[Broker, dict[str, _DelayedJobs]]] = WeakKeyDictionary()


def former_id_in_broker(broker: Broker, queue: str, event_id: str) -> str | None:
    """Returns the id without its tenant, if the broker has that tenant's job under it. Raises BrokerError."""
    former_id, label = split_id(event_id)
    if not label:
        return None
    if not broker.shows_events and former_id not in _delayed_ids(broker, queue):
        return None
    event = broker.find(queue, former_id)
    if event is None or not may_belong_to(label, event.message.headers):
        return None
    return former_id


def may_belong_to(label: str, headers: Headers) -> bool:
    """Returns whether a job with these headers may be that of the tenant with this label. Release 0.11 has not sent
    the schema of django-tenants, so its jobs count for every schema, as they did then."""
    tenant = tenant_of(headers)
    if _lacks_schema(headers):
        return not tenant or tenant.label in label.split("/")
    return tenant.label == label


def _lacks_schema(headers: Headers) -> bool:
    return h.TENANT_SCHEMA not in headers and h.TENANT_SCHEMA in current().extensions.context_headers()


def _delayed_ids(broker: Broker, queue: str) -> set[str]:
    jobs = _delayed_jobs.setdefault(broker, {}).setdefault(queue, _DelayedJobs())
    if time.monotonic() < jobs.read_again_at:
        return jobs.ids
    ids: set[str] = set()

    def note(event: InspectedEvent) -> bool:
        message = event.message
        is_bare = is_chosen(message.id) and not split_id(message.id)[1]
        if is_bare and (tenant_of(message.headers) or _lacks_schema(message.headers)):
            ids.add(message.id)
        return False

    with suppress(MissingQueue):
        broker.browse(queue, EventState.DELAYED, note)
    jobs.ids = ids
    jobs.read_again_at = time.monotonic() + jobs.interval
    jobs.interval *= 2
    return ids
