"""Finds the job that a caller means by an id, and refuses an id that belongs to a tenant whom the caller has not
named."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import structs

from postroom.base.system.threads import call_with_timeout
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import job_in_id, may_be_id
from postroom.base.wire.states import CancelOutcome, Outcome
from postroom.base.wire.tenants import NO_TENANT, Tenant, is_chosen, split_id, tenants_range, whole_id
from postroom.errors import BrokerError, PostroomError
from postroom.extend import (
    Address,
    Broker,
    CancelRequest,
    Extension,
    cancel,
    current,
    former_id_in_broker,
    may_be_vague,
    role_of,
)
from postroom.extend import broker as current_broker
lazy from postroom.extend import RecordedAttempt, last_attempt

from .results.results import find_results
lazy from .results.old_data import owns_former_row
lazy from .results.outcomes import skips_duplicates, stored_outcome, stores_outcomes

MAX_READ: Final = 1000
"""How many tenants' ids are read from each store."""
MAX_SHOWN: Final = 3
TIMEOUT: Final = 2.0
"""Seconds for which a change that could do without the broker waits for a lookup."""


def find_id(broker: Broker, address: Address, given_id: str, tenant: Tenant) -> str:
    """Returns the id under which the stores have the job that a caller with this tenant means. Raises BrokerError."""
    queue = address.queue
    event_id = whole_id(given_id, tenant, address.job)
    if not may_be_id(queue, event_id) or not split_id(event_id)[1]:
        return event_id
    runs_once = skips_duplicates(queue, address.job)
    if given_id == event_id and not runs_once:
        return event_id  # ``enqueue`` has returned it, so an older job is not meant.
    old_id = former_id(broker, queue, event_id)
    if old_id is None or _has_own_outcome(broker, queue, event_id, old_id):
        return event_id
    is_free = not runs_once or _is_cancelled_flow(broker, queue, old_id)
    if is_free and broker.find(queue, event_id) is not None:
        return event_id
    return old_id


def _has_own_outcome(broker: Broker, queue: str, event_id: str, old_id: str) -> bool:
    """Returns whether the whole id has an outcome, other than a cancellation that came too late for the old job."""
    own = stored_outcome(broker, queue, event_id)
    if own is None:
        return False
    if own.is_flow or own.outcome is not Outcome.CANCELLED:
        return True
    return stored_outcome(broker, queue, old_id) is None or _has_own_attempt(broker, queue, event_id)


def _has_own_attempt(broker: Broker, queue: str, event_id: str) -> bool:
    """Returns whether the history shows that a job with this id has existed."""
    attempt = last_attempt(broker, queue, event_id)
    return attempt is not None and not attempt.is_presumed


def former_attempt(broker: Broker, queue: str, event_id: str) -> RecordedAttempt | None:
    """Returns the last attempt under the id without its tenant, if that tenant's job from release 0.11 has made it
    since the upgrade, and no job has run under the whole id."""
    old_id, label = split_id(event_id)
    attempt = last_attempt(broker, queue, old_id) if label else None
    if attempt is None or attempt.tenant.label != label or _has_own_attempt(broker, queue, event_id):
        return None
    return attempt


def former_id(broker: Broker, queue: str, event_id: str) -> str | None:
    """Returns the id without its tenant, if release 0.11 has stored that tenant's job under it. If several
    tenants have used the id, it belongs to the one who has its row in the table ``results``."""
    # The row comes first, because a lookup on RabbitMQ can take long.
    is_owner = owns_former_row(broker, queue, event_id)
    if is_owner is None:
        # The row is read again, because the job may have moved there from the broker meanwhile.
        is_owner = bool(former_id_in_broker(broker, queue, event_id) or owns_former_row(broker, queue, event_id))
    return split_id(event_id)[0] if is_owner else None


def refuse_without_tenant(broker: Broker, queue: str, event_id: str, tenant: Tenant = NO_TENANT) -> None:
    """Raises PostroomError if an id that was not found belongs to a tenant whom the caller has not named. ``tenant``
    is the caller's. Raises BrokerError."""
    if _may_lack_tenant(queue, event_id, tenant):
        ids = _in_results(broker, queue, event_id) + _in_broker(broker, queue, event_id, tenant)
        refuse_tenants_ids(_describe(queue, event_id), event_id, ids, tenant)


def needs_check(queue: str, event_id: str, tenant: Tenant) -> bool:
    """Returns whether to call ``check_tenant``. It never is in a project without tenants."""
    return may_be_vague(tenant) and _may_lack_tenant(queue, event_id, tenant)


def check_tenant(queue: str, event_id: str, tenant: Tenant) -> None:
    """Does what ``refuse_unless_found`` does, before a change that will not tell whether it has found the id."""
    unless_unavailable(partial(refuse_unless_found, current_broker(), queue, event_id, tenant))


def refuse_unless_found(broker: Broker, queue: str, event_id: str, tenant: Tenant) -> None:
    """Does what ``refuse_without_tenant`` does, for an id that has not been looked up."""
    if _may_lack_tenant(queue, event_id, tenant) and stored_outcome(broker, queue, event_id) is None:
        refuse_unless_waiting(broker, queue, event_id, tenant)


def refuse_unless_waiting(broker: Broker, queue: str, event_id: str, tenant: Tenant) -> None:
    """Does what ``refuse_without_tenant`` does, for an id that the table ``results`` does not have."""
    if not _may_lack_tenant(queue, event_id, tenant):
        return
    ids = _in_results(broker, queue, event_id) or _in_broker(broker, queue, event_id, tenant)
    if ids and broker.find(queue, event_id) is None:
        refuse_tenants_ids(_describe(queue, event_id), event_id, ids, tenant)


def unless_unavailable[T](look_up: Callable[[], T]) -> T | None:
    """Returns what a lookup returns, or None if the broker does not answer in time. The caller may have an outbox."""
    with suppress(BrokerError, TimeoutError):
        return call_with_timeout(look_up, "postroom-tenant", TIMEOUT)
    return None


def refuse_tenants_ids(subject: str, event_id: str, found_ids: Iterable[str], tenant: Tenant) -> None:
    """Raises PostroomError if some of the ``found_ids`` are this id, with a tenant that the caller may mean."""
    wanted_id, _ = split_id(event_id)
    ids = []
    for found_id in sorted(set(found_ids)):
        chosen_id, label = split_id(found_id)
        if chosen_id == wanted_id and tenant.is_vaguer_than(label):
            ids.append(found_id)
    if not ids:
        return
    shown = ", ".join(map(repr, ids[:MAX_SHOWN])) + (" and others" if len(ids) > MAX_SHOWN else "")
    raise PostroomError(
        f"{subject} belongs to a tenant, and is stored as {shown}. To name the tenant, give that whole id. In "
        "Python, you can also select its schema if you use django-tenants, and otherwise call set_tenant"
    )


def _describe(queue: str, event_id: str) -> str:
    return f"the id {split_id(event_id)[0]!r} of {queue!r}"


def _may_lack_tenant(queue: str, event_id: str, tenant: Tenant) -> bool:
    if tenant.name or not may_be_id(queue, event_id) or not is_chosen(event_id):
        return False
    return split_id(event_id)[1] == tenant.label


def _in_results(broker: Broker, queue: str, event_id: str) -> list[str]:
    if queue in current().registry.assignments and not stores_outcomes(queue):
        return []
    rows = find_results(broker, queue)
    if rows is None:
        return []
    return rows.ids_between(*_range(queue, event_id), MAX_READ)


def _in_broker(broker: Broker, queue: str, event_id: str, tenant: Tenant) -> list[str]:
    if not broker.shows_events and not may_be_vague(tenant):
        return []  # RabbitMQ would read all delayed jobs.
    return broker.ids_between(queue, *_range(queue, event_id), MAX_READ)


def _range(queue: str, event_id: str) -> tuple[str, str]:
    registry = current().registry
    assignment = registry.assignments.get(queue)
    jobs = registry.stubs.get(queue, ()) if assignment is None else assignment.jobs
    job = job_in_id(event_id)
    return tenants_range(event_id, job if job in jobs else "")


class TenantIds(Extension):
    """Makes the application's cancellation reach the job that it means."""

    def cancel(self, request: CancelRequest, proceed: Callable[[], CancelOutcome]) -> CancelOutcome:
        if request.broker is not None or request.erasure is not None:
            return proceed()
        queue = request.queue
        event_id = request.event_id
        if split_id(event_id)[1] and role_of(queue) is QueueRole.FLOW:
            look_up = partial(former_flow_id, current_broker(), queue, event_id)
            # A transaction cannot wait. It sends a signal instead, whose worker looks the id up again.
            joins_transaction = request.connection is not None or current().in_transaction()
            old_id = unless_unavailable(look_up) if joins_transaction else look_up()
            if old_id is not None:
                return cancel(structs.replace(request, event_id=old_id))
        if needs_check(queue, event_id, request.tenant):
            check_tenant(queue, event_id, request.tenant)
            return proceed()
        outcome = proceed()
        if outcome in (CancelOutcome.TOO_LATE, CancelOutcome.MARKED):
            refuse_unless_found(current_broker(), queue, event_id, request.tenant)
        return outcome


def former_flow_id(broker: Broker, queue: str, flow_id: str, *, with_cancelled: bool = False) -> str | None:
    """Does what ``former_id`` does, unless a flow has begun under the whole id. A former flow that has ended as
    cancelled counts only ``with_cancelled``."""
    old_id = former_id(broker, queue, flow_id)
    if old_id is None or stored_outcome(broker, queue, flow_id) is not None:
        return None
    return old_id if with_cancelled or not _is_cancelled_flow(broker, queue, old_id) else None


def _is_cancelled_flow(broker: Broker, queue: str, event_id: str) -> bool:
    stored = stored_outcome(broker, queue, event_id)
    return stored is not None and stored.is_flow and stored.outcome is Outcome.CANCELLED
