"""The backlog of each consumer of a deployment, by which an autoscaler sets the number of its replicas."""

import hashlib
import json
import re
from collections.abc import Sequence
from typing import Final

from postroom.brokers.base import Broker
from postroom.core.queues import registry
from postroom.core.queues.groups import declared_groups, excluded_queues, expand_groups
from postroom.errors import BrokerError

from .listing import ListedQueue, list_queues_in_broker

SHARED_CONSUMER: Final = "shared"
MAX_LABEL_LENGTH: Final = 54  # Kubernetes allows 63, and KEDA names its autoscaler keda-hpa-NAME


def queues_by_consumer(excluded: Sequence[str] = ()) -> dict[str, list[str]]:
    """Returns the queues of each consumer: ``shared``, and ``queue-NAME`` for each dedicated queue. A dedicated queue
    comes first in its list, before its companions. The ``excluded`` groups and queues are left out. Raises
    UnknownQueue."""
    assignments = registry.assignments()
    companions = {name for each in assignments.values() for name in each.companions}
    left_out = excluded_queues(excluded, declared_groups(), assignments)
    found: dict[str, list[str]] = {}
    for queue, each in assignments.items():
        if queue not in companions and queue not in left_out:
            name = kubernetes_label(f"queue-{queue}") if each.options.dedicated else SHARED_CONSUMER
            served = [companion for companion in each.companions if companion not in left_out]
            found.setdefault(name, []).extend([queue, *served])
    return {name: list(dict.fromkeys(queues)) for name, queues in found.items()}


def queues_by_group_consumer(groups: Sequence[str]) -> dict[str, list[str]]:
    """Returns the queues of the consumer ``group-NAME`` for each of these groups."""
    declared, assignments = declared_groups(), registry.assignments()
    return {kubernetes_label(f"group-{group}"): expand_groups([group], declared, assignments) for group in groups}


def backlog_as_json(broker: Broker, excluded: Sequence[str] = ()) -> str:
    """Returns, for each consumer, how many events are ready or in hand in those of its queues that are not paused.
    Raises BrokerError, so that an autoscaler does not mistake an outage for an empty queue."""
    served = queues_by_consumer(excluded) | queues_by_group_consumer(list(declared_groups()))
    listed = list_queues_in_broker(broker, list({queue for queues in served.values() for queue in queues}))
    events = {state.queue: _events(state) for state in listed.queues}
    return json.dumps({name: sum(events[queue] for queue in queues) for name, queues in served.items()}) + "\n"


def kubernetes_label(name: str) -> str:
    """Returns the name as Kubernetes allows it. If it has to be changed, a hash keeps it unique."""
    plain = re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")
    if plain == name and len(name) <= MAX_LABEL_LENGTH:
        return name
    return f"{plain[: MAX_LABEL_LENGTH - 7].rstrip('-')}-{hashlib.sha256(name.encode()).hexdigest()[:6]}"


def _events(state: ListedQueue) -> int:
    if state.error is not None:
        raise BrokerError(state.error)
    figures = state.figures
    if figures is None or figures.paused:
        return 0
    # The consumers' own numbers are newer than those of RabbitMQ's management API.
    return figures.ready + max(figures.in_hand or 0, sum(report.in_hand for report in state.reports))
