"""The backlog of each consumer of a deployment, by which an autoscaler sets the number of its replicas."""

import hashlib
import json
import re
from collections.abc import Sequence
from itertools import chain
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
    companions: set[str] = set()
    for assignment in assignments.values():
        companions.update(assignment.companions)
    excluded_names = excluded_queues(excluded, declared_groups(), assignments)
    consumer_queues: dict[str, list[str]] = {}
    for queue, assignment in assignments.items():
        if queue in companions or queue in excluded_names:
            continue
        consumer = SHARED_CONSUMER
        if assignment.options.dedicated:
            consumer = kubernetes_label(f"queue-{queue}")
        served_companions = [name for name in assignment.companions if name not in excluded_names]
        consumer_queues.setdefault(consumer, []).extend([queue, *served_companions])
    return {consumer: list(dict.fromkeys(queues)) for consumer, queues in consumer_queues.items()}


def queues_by_group_consumer(groups: Sequence[str]) -> dict[str, list[str]]:
    """Returns the queues of the consumer ``group-NAME`` for each of these groups."""
    all_groups = declared_groups()
    assignments = registry.assignments()
    return {kubernetes_label(f"group-{group}"): expand_groups([group], all_groups, assignments) for group in groups}


def backlog_as_json(broker: Broker, excluded: Sequence[str] = ()) -> str:
    """Returns, for each consumer, how many events are ready or in hand in those of its queues that are not paused.
    Raises BrokerError, so that an autoscaler does not mistake an outage for an empty queue."""
    consumer_queues = queues_by_consumer(excluded) | queues_by_group_consumer(list(declared_groups()))
    listing = list_queues_in_broker(broker, list(set(chain.from_iterable(consumer_queues.values()))))
    queue_backlogs = {state.queue: _count_backlog(state) for state in listing.queues}
    consumer_backlogs = {}
    for consumer, queues in consumer_queues.items():
        consumer_backlogs[consumer] = sum(queue_backlogs[queue] for queue in queues)
    return json.dumps(consumer_backlogs) + "\n"


def kubernetes_label(name: str) -> str:
    """Returns the name as Kubernetes allows it. If it has to be changed, a hash keeps it unique."""
    label = re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")
    if label == name and len(name) <= MAX_LABEL_LENGTH:
        return name
    suffix = "-" + hashlib.sha256(name.encode()).hexdigest()[:6]
    return label[: MAX_LABEL_LENGTH - len(suffix)].rstrip("-") + suffix


def _count_backlog(state: ListedQueue) -> int:
    if state.error is not None:
        raise BrokerError(state.error)
    figures = state.figures
    if figures is None or figures.paused:
        return 0
    # The consumers' own numbers are newer than those of RabbitMQ's management API.
    return figures.ready + max(figures.in_hand or 0, sum(report.in_hand for report in state.reports))
