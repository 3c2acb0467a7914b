"""Records which project each queue belongs to, so that no worker runs the jobs of another project.

A project is known by its packages: see ``project``. Workers append their claims to a stream. All readers see the
claims in the same order, so they agree on which came first.
"""

from collections.abc import Collection
from typing import Final

from msgspec import Struct

from postroom.base.formatting import format_names, pluralize
from postroom.base.wire.stream import OWNERS
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import DecodedEntry, TypedStream

TIMEOUT: Final = 5.0  # seconds for appending a claim

Owners = dict[str, frozenset[str]]
"""The packages of the project that owns each queue."""


class QueueClaim(Struct, frozen=True):
    """Claims queues for a project. Only an adoption takes them from another one."""

    project: list[str]
    queues: list[str]
    is_adoption: bool = False


def claim_queues(broker: Broker, queues: Collection[str], project: Collection[str]) -> Owners:
    """Claims the queues that have no owner, and returns those that belong to other projects. Raises BrokerError."""
    if not project:
        return {}
    owners = _read_owners(broker)
    foreign_owners = _select_foreign(owners, queues, project)
    # A project also records its new packages, so that it stays the owner when it has replaced the old ones.
    unclaimed = [queue for queue in queues if queue not in foreign_owners and set(project) - owners.get(queue, set())]
    if not unclaimed:
        return foreign_owners
    TypedStream(broker, OWNERS, QueueClaim).append(QueueClaim(list(project), unclaimed), TIMEOUT)
    return find_foreign_queues(broker, queues, project)


def unclaimed_queues(broker: Broker, queues: Collection[str]) -> set[str]:
    """Returns those of the queues that no worker has served yet. Raises BrokerError."""
    return set(queues).difference(_read_owners(broker))


def adopt_queues(broker: Broker, queues: Collection[str], project: Collection[str]) -> None:
    """Makes the project the only owner of these queues. Raises BrokerError."""
    TypedStream(broker, OWNERS, QueueClaim).append(QueueClaim(list(project), list(queues), is_adoption=True), TIMEOUT)


def find_foreign_queues(broker: Broker, queues: Collection[str], project: Collection[str]) -> Owners:
    """Returns those of the queues that belong to other projects. Raises BrokerError."""
    if not project or not queues:
        return {}
    return _select_foreign(_read_owners(broker), queues, project)


def split_claimed_queues(broker: Broker, project: Collection[str]) -> tuple[set[str], set[str]]:
    """Returns the queues that this project's workers have ever served, and those of other projects. Raises
    BrokerError."""
    owners = _read_owners(broker)
    foreign_queues = set(_select_foreign(owners, owners, project)) if project else set()
    return owners.keys() - foreign_queues, foreign_queues


def describe_foreign_queues(owners: Owners) -> str:
    """Returns sentences that say who owns these queues, and what to do."""
    packages = sorted(frozenset[str]().union(*owners.values()))
    return (
        f"Another project owns {pluralize(len(owners), 'queue')} of this one: {format_names(sorted(owners))}. This "
        f"project's workers run no jobs from there. The owner has the Python packages {format_names(packages)}. Give "
        "one of the projects the setting namespace. If you have renamed this project, run postroom adopt --queues "
        "and restart its workers."
    )


def _read_owners(broker: Broker) -> Owners:
    owners: Owners = {}

    def apply(entry: DecodedEntry[QueueClaim]) -> None:
        project = frozenset(entry.value.project)
        for queue in entry.value.queues:
            if queue not in owners or entry.value.is_adoption:
                owners[queue] = project
            elif owners[queue] & project:
                owners[queue] |= project

    TypedStream(broker, OWNERS, QueueClaim).read_since(apply)
    return owners


def _select_foreign(owners: Owners, queues: Collection[str], project: Collection[str]) -> Owners:
    return {queue: owners[queue] for queue in queues if queue in owners and owners[queue].isdisjoint(project)}
