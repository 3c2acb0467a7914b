"""Says where the calls of a job or a flow may wait after it was renamed, or moved into or out of a shared queue.

Workers forward a job's calls from these addresses (``core/relay/stray_calls.py``). A flow has checkpoints under its
queue's name, so each of its former names stays declared, and the flows there finish in place.
"""

from typing import TYPE_CHECKING, Any

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Headers, id_for_job
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError

from .assign import Assignment
from .queue import Route

if TYPE_CHECKING:
    from postroom.brokers.base import Broker


class Address(Struct, frozen=True):
    """Where a job's calls are stored. ``job`` is its name in a shared ``queue``, and otherwise empty."""

    queue: str
    job: str = ""

    @classmethod
    def of(cls, route: Route[Any]) -> Address:
        return cls(route.name, route.job)

    def id_from(self, source: Address, event_id: str) -> str:
        """Returns the id that a call from another address has at this one."""
        if source.job:
            event_id = event_id.removesuffix(f"@{source.job}")
        return id_for_job(self.job, event_id)


def stated_addresses(assignment: Assignment) -> list[Address]:
    """Returns the addresses that the option ``formerly`` of a job or a flow names."""
    route = assignment.route
    addresses = []
    for name in assignment.specification["formerly"] or ():
        addresses.append(Address(*name.split("/")))
        if route.job and "/" not in name:  # The job may have had that name in its present queue too.
            addresses.append(Address(route.name, name))
    return [address for address in dict.fromkeys(addresses) if address != Address.of(route)]


def former_addresses(route: Route[Any]) -> list[Address]:
    """Returns the other addresses at which a route's calls may be. A job on a shared queue may have had a queue of
    its own, even if it does not say so."""
    registry = current().registry
    assignment = registry.assignments.get(route.name)
    if assignment is None or (assignment.jobs and route.job not in assignment.jobs):
        return []
    addresses = stated_addresses(assignment.jobs.get(route.job, assignment))
    own_queue = Address(route.job)
    if route.job and own_queue not in addresses and find_successor(route.job, {}) is not None:
        addresses.append(own_queue)
    return addresses


def addresses_in_use(broker: Broker, route: Route[Any]) -> list[Address]:
    """Returns the ``former_addresses``, without a job's own queue that is neither stated nor exists. Raises
    BrokerError."""
    stated = current().registry.successors
    return [
        address for address in former_addresses(route) if address in stated or broker.queues_in_use([address.queue])
    ]


def id_at(address: Address, route: Route[Any], event_id: str) -> str:
    """Returns an id without the name that it has got at another of the route's addresses. An id that ``enqueue`` has
    returned under any name thus finds the call under each."""
    for other in (Address.of(route), *former_addresses(route)):
        if other.job and other.job != address.job and event_id.endswith(f"@{other.job}"):
            return address.id_from(other, event_id)
    return event_id


def former_queues() -> list[str]:
    """Returns the queues that ``formerly`` names, and that have no handler any more."""
    registry = current().registry
    return sorted({address.queue for address in list(registry.successors)}.difference(registry.assignments))


def former_jobs(queue: str) -> dict[str, Assignment]:
    """Returns the jobs that were renamed in a shared queue or have left it, by their former names."""
    successors = list(current().registry.successors.items())
    return {address.job: job for address, job in successors if address.queue == queue and address.job}


def names_of_flow(queue: str) -> list[str]:
    """Returns the present name and the former ones of the flow with this queue, or only the queue."""
    registry = current().registry
    flow = registry.successors.get(Address(queue)) or registry.assignments.get(queue)
    if flow is None or flow.role is not QueueRole.FLOW:
        return [queue]
    return [flow.route.name, *(address.queue for address in stated_addresses(flow))]


def find_successor(queue: str, headers: Headers) -> Assignment | None:
    """Returns the job that runs an event which this queue has under a former name, or None. The former names of a
    flow have assignments of their own."""
    registry = current().registry
    successor: Assignment | None = registry.successors.get(Address(queue, h.name_of(headers)))
    if queue not in registry.assignments:
        successor = successor or registry.successors.get(Address(queue))
    if successor is None and queue not in registry.queues:
        successor = _only_shared_job(queue)
        if successor is not None and successor.queue.order is not None and h.CALL in headers:
            return None  # Later calls have overtaken it in the shared queue.
    return None if successor is None or successor.role is QueueRole.FLOW else successor


def _only_shared_job(name: str) -> Assignment | None:
    assignments = list(current().registry.assignments.values())
    jobs: list[Assignment] = [assignment.jobs[name] for assignment in assignments if name in assignment.jobs]
    return jobs[0] if len(jobs) == 1 else None


def claim_former_addresses(assignment: Assignment) -> None:
    """Makes a job or a flow the successor at its former addresses. Call it before each is registered. Raises
    DeclarationError if an address would belong to two declarations."""
    registry = current().registry
    route = assignment.route
    addresses = stated_addresses(assignment)
    if addresses and route.queue.order is not None:
        raise DeclarationError(
            f"job {route.label!r} has order_by, so it cannot have formerly: its new calls would overtake those that "
            f'wait under the old name. Keep that name with @job("{addresses[0].job or addresses[0].queue}"), and '
            "keep its queue"
        )
    for address in (Address.of(route), Address(route.name), *addresses):
        _refuse_second_owner(assignment, address, registry.successors.get(address))
    for address in addresses:
        owner = registry.assignments.get(address.queue)
        if owner is not None and address.job:
            owner = owner.jobs.get(address.job)
        _refuse_second_owner(assignment, address, owner)
    registry.successors.update(dict.fromkeys(addresses, assignment))


def _refuse_second_owner(assignment: Assignment, address: Address, owner: Assignment | None) -> None:
    if owner is None or not owner.place.conflicts_with(assignment.place):
        return
    name = address.job or address.queue
    advice = f'If a job has left that shared queue, write formerly="{name}/JOB"' if owner.jobs else "Remove one"
    raise DeclarationError(
        f"the name {name!r} is claimed twice, at {owner.place} and at {assignment.place}: a name in formerly "
        f"cannot belong to another job or queue. {advice}"
    )
