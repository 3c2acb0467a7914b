"""The manifests of KEDA, which scales each consumer by its backlog: https://keda.sh/docs/latest/scalers/

On PostgreSQL, KEDA asks the database. Its scaler for RabbitMQ cannot tell that a queue is paused, so there it asks
``postroom metrics --serve``.
"""

import math
from typing import Any, Final

from postroom.core.queues import registry
from postroom.core.queues.assign import Assignment
from postroom.core.runtime.runtime import broker, settings

from .manifest import Manifest, build_manifest

API: Final = "keda.sh/v1alpha1"
CONNECTION_KEY: Final = "KEDA_CONNECTION"
MAX_REPLICAS: Final = 10


def asks_database() -> bool:
    """Returns whether KEDA reads the backlog from the database, and not from the exporter."""
    return broker().backlog_query([]) is not None


def build_scaler(deployment: str, secret: str, consumer: str, queues: list[str], target: int, url: str) -> Manifest:
    """Returns the ScaledObject of a Deployment. ``consumer`` is its key in the exporter's page at ``url``, and
    ``target`` the backlog that calls for one replica."""
    trigger: dict[str, Any]
    query = broker().backlog_query(queues)
    if query is not None:
        metadata = {"targetQueryValue": str(target), "query": query}
        trigger = {"type": "postgresql", "metadata": metadata, "authenticationRef": {"name": secret}}
    else:
        trigger = {
            "type": "metrics-api",
            "metadata": {"targetValue": str(target), "url": url, "valueLocation": consumer},
        }
    spec = {
        "scaleTargetRef": {"name": deployment},
        "minReplicaCount": 1,
        "maxReplicaCount": MAX_REPLICAS,
        "triggers": [trigger],
    }
    return build_manifest(API, "ScaledObject", deployment, spec)


def min_replicas_comment(queues: list[str]) -> str:
    """Returns a comment that says what a minimum of 0 replicas would do to these queues."""
    assignments = registry.assignments()
    if any(assignments[queue].schedule is not None for queue in queues):
        return "# Keep minReplicaCount above 0: only a running worker runs these queues' schedules.\n"
    companions: set[str] = set()
    for queue in queues:
        companions.update(assignments[queue].companions)
    if all(assignments[queue].options.dedicated for queue in queues if queue not in companions):
        return "# minReplicaCount may be 0, as long as another worker runs to send the alerts.\n"
    if settings().alerts is not None:
        return "# Keep minReplicaCount above 0: only workers send alerts, and a queue without one causes an alert.\n"
    return "# minReplicaCount may be 0, but the checks then report that these queues have no worker.\n"


def build_authentication(secret: str) -> Manifest:
    reference = {"parameter": "connection", "name": secret, "key": CONNECTION_KEY}
    return build_manifest(API, "TriggerAuthentication", secret, {"secretTargetRef": [reference]})


def replica_capacity(queues: list[str], pool: list[str]) -> int:
    """Returns how many events one replica is sure to run at a time. With a larger target, the scaler would remove
    replicas whose events are still running. ``pool`` has the flags that size it."""
    if pool:
        return math.prod(int(flag.partition("=")[2]) for flag in pool)
    return min(_declared_size(registry.assignments()[queue]) for queue in queues)


def _declared_size(assignment: Assignment) -> int:
    options = assignment.options
    batch_size = options.batch_size if assignment.kind.is_batch else 1
    return (options.processes or 1) * (options.concurrency or 1) * batch_size
