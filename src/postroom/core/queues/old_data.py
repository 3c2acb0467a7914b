"""Finds the waiting jobs that release 0.11 and earlier have stored for a tenant, under an id without that tenant."""

import math
import time
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.old_data import may_be_tenants
from postroom.base.wire.states import EventState
from postroom.base.wire.tenants import is_chosen, split_id, tenant_of
from postroom.core.runtime.tenant import has_schemas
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


class FormerJobs(Struct, frozen=True):
    """The waiting jobs that the tenant with this ``label`` has under this ``id``, which does not name it."""

    id: str
    label: str
    is_id_shared: bool
    """Whether another tenant also has a job with this id."""

    def includes(self, event: Message) -> bool:
        return event.id == self.id and may_belong_to(self.label, event.headers)


def former_id_in_broker(broker: Broker, queue: str, event_id: str) -> str | None:
    """Returns the id without its tenant, if a lookup of that finds this tenant's job. Raises BrokerError."""
    event = _find_without_tenant(broker, queue, event_id)
    if event is None or not may_belong_to(split_id(event_id)[1], event.message.headers):
        return None
    return event.message.id


def find_former_jobs(broker: Broker, queue: str, event_id: str) -> FormerJobs | None:
    """Returns the jobs of this id's tenant that have the id without it, if there are any. Raises BrokerError."""
    first = _find_without_tenant(broker, queue, event_id)
    if first is None:
        return None
    former_id, label = split_id(event_id)
    ownerships = {may_belong_to(label, first.message.headers)}

    def note(event: Message) -> bool:
        ownerships.add(may_belong_to(label, event.headers))
        return False

    # This selects nothing. On RabbitMQ, ``browse`` would show only one of the events with an id.
    broker.cancel_delayed(queue, former_id, note)
    if broker.shows_events:
        broker.browse_by_id(queue, former_id, EventState.READY, lambda event: note(event.message))
    return FormerJobs(former_id, label, is_id_shared=not all(ownerships)) if any(ownerships) else None


def _find_without_tenant(broker: Broker, queue: str, event_id: str) -> InspectedEvent | None:
    former_id, label = split_id(event_id)
    if not label:
        return None
    if not broker.shows_events and former_id not in _delayed_ids(broker, queue):
        return None
    return broker.find(queue, former_id)


def may_belong_to(label: str, headers: Headers) -> bool:
    """Does what ``may_be_tenants`` does, for this process's application."""
    return may_be_tenants(label, headers, has_schemas=has_schemas())


def _lacks_schema(headers: Headers) -> bool:
    return h.TENANT_SCHEMA not in headers and has_schemas()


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
