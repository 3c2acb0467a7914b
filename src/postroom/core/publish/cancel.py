"""Cancels events, for ``cancel_event``, commands and the dashboard.

If the broker is the transaction's own PostgreSQL database, the commit deletes the event. One that is running then
runs to its end, unless ``running`` is set, and is not retried. At REPEATABLE READ and SERIALIZABLE, an event that was
published after the snapshot is not found, and the commit may raise a serialization failure.

On RabbitMQ, an event may still run if its consumer is lost right after it has answered. The cancellation of a ready
event is remembered for 7 days or 100,000 later ones. It spares an event that was published after it, as the clocks of
the two processes tell. A call waits for other readers of the delayed events, and raises BrokerError if they take too
long.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from postroom.base.system import time_of_day
from postroom.base.system.threads import call_with_timeout
from postroom.base.wire.message import may_be_id
from postroom.base.wire.states import CancelOutcome
from postroom.base.wire.tenants import whole_id
from postroom.core.queues import registry
from postroom.core.queues.former_names import Address, addresses_in_use, former_addresses, id_at
from postroom.core.queues.queue import QueueLike, Route
from postroom.core.runtime.extension import CancelRequest, Extension
from postroom.core.runtime.runtime import broker, current
from postroom.core.runtime.tenant import current_tenant
from postroom.errors import BrokerError
lazy from postroom.core.outbox.connection import join_transaction
lazy from postroom.core.outbox.rows import insert_cancellation
lazy from postroom.core.queues.deleted_events import cancel_now, extension_names

from .caller_transaction import joins_at_call
from .cancelled_ids import remember_cancelled
from .publish import in_thread, refuse_async

LOOKUP_TIMEOUT: Final = 2.0
"""Seconds for which a cancellation waits to learn whether a job on a shared queue has had one of its own."""


def cancel_event(queue: QueueLike, event_id: str, *, running: bool = False, connection: Any = None) -> bool | None:
    """Cancels a job as ``Job.cancel`` does, given its queue. If jobs share the queue, pass the job as ``queue``.

    Args:
        queue: A ``Queue``, its name, a job or a flow.
        event_id: The job's id.
        running: Also cancels a running job.
        connection: The transaction to join, as for ``Job.with_options``.

    Returns:
        True if the job is cancelled, False if it has run, keeps running or does not exist, and None if the outcome is
        not known yet.
    """
    refuse_async("cancel_event", "acancel_event", connection)
    route = registry.find_route(queue)
    if not may_be_id(route.name, event_id):
        return False
    # The present address comes last, so that a call is not missed while it is forwarded.
    addresses = (*_former_addresses(route), Address.of(route))
    answers = [_cancel_at(address, route, event_id, running=running, connection=connection) for address in addresses]
    if True in answers:
        return True
    return None if None in answers else False


def cancel_replaced(route: Route[Any], event_id: str, connection: Any) -> None:
    """Cancels the call that waits under a former name, and whose id a new call replaces."""
    for address in _former_addresses(route):
        _cancel_at(address, route, event_id, running=False, connection=connection)


async def acancel_replaced(route: Route[Any], event_id: str, connection: Any) -> None:
    """Does what ``cancel_replaced`` does, from async code."""
    if former_addresses(route):
        await in_thread(partial(cancel_replaced, route, event_id), connection)


def _former_addresses(route: Route[Any]) -> list[Address]:
    """Returns the former addresses that may have calls. A cancellation in a transaction does without the broker."""
    addresses = former_addresses(route)
    stated = [address for address in addresses if address in current().registry.successors]
    if stated == addresses:
        return stated
    with suppress(BrokerError, TimeoutError):
        return call_with_timeout(partial(addresses_in_use, broker(), route), "postroom-cancel", LOOKUP_TIMEOUT)
    return stated


def _cancel_at(address: Address, route: Route[Any], event_id: str, *, running: bool, connection: Any) -> bool | None:
    tenant = current_tenant()
    event_id = whole_id(id_at(address, route, event_id), tenant, address.job)
    request = CancelRequest(
        address.queue, event_id, running=running, connection=connection, job=address.job, tenant=tenant
    )
    remember_cancelled(request.queue, request.event_id)
    if connection is None and (database := current().database) is not None and database.can_wait():
        return database.call_blocking(database.for_thread(partial(cancel, request))).answer
    return cancel(request).answer


@joins_at_call
async def acancel_event(
    queue: QueueLike, event_id: str, *, running: bool = False, connection: Any = None
) -> bool | None:
    """Works like ``cancel_event``, from async code. It takes the connections of ``aenqueue``."""
    return await in_thread(
        lambda joined: cancel_event(queue, event_id, running=running, connection=joined), connection
    )


def cancel(request: CancelRequest) -> CancelOutcome:
    """Cancels an event, with whatever its extensions do for that."""
    proceed: Callable[[], CancelOutcome] = partial(_delete, request)
    for extension in reversed(current().extensions.select(Extension.cancel, extension_names(request.queue))):
        proceed = partial(extension.cancel, request, proceed)
    return proceed()


def _delete(request: CancelRequest) -> CancelOutcome:
    queue = request.queue
    event_id = request.event_id
    running = request.running
    if request.connection is not None:
        now = time_of_day.distinct_now()
        insert = partial(insert_cancellation, queue=queue, event_id=event_id, running=running, requested_at=now)
        join_transaction(request.connection, insert)
        return CancelOutcome.DEFERRED
    if request.broker is None and (database := current().database) is not None:
        return database.cancel(queue, event_id, running=running)
    if request.erasure is not None and request.erasure.value.in_text(event_id):
        return request.erasure.broker.cancel(queue, event_id, running=running)  # A report would store the id.
    is_erasure = request.erasure is not None
    return cancel_now(request.broker or broker(), queue, event_id, running=running, is_erasure=is_erasure)
