"""Says what a queue is for. The declaration decides, and the name only for a queue that this process has not
declared, as in a command that runs without the application. These functions import no handlers."""

from collections.abc import Container

from postroom.base.wire.flow_queues import QueueRole, accompanied_queue, role_by_name, signals_queue
from postroom.core.runtime.runtime import current

from .stubs import stubs_of


def role_of(queue: str) -> QueueRole:
    """Returns a queue's role. A flow's own queue counts as a job's unless the flow is declared: see ``has_flows``."""
    registry = current().registry
    assignment = registry.assignments.get(queue)
    if assignment is not None:
        role: QueueRole = assignment.role
        return role
    for stub in stubs_of(queue).values():
        return stub.role
    return QueueRole.JOB if queue in registry.queues else role_by_name(queue)


def has_flows(queue: str, existing: Container[str]) -> bool:
    """Returns whether a queue may have flows: one is declared for it, or its queue of signals is among the
    ``existing`` ones. That also holds for the flows of a function that has since become a job."""
    signals = signals_queue(queue)
    return role_of(queue) is QueueRole.FLOW or (signals in existing and role_of(signals) is QueueRole.SIGNALS)


def owning_queue(queue: str) -> str:
    """Returns the flow's queue for the queue of its steps or signals, and any other queue unchanged."""
    return accompanied_queue(queue) if role_of(queue).accompanies_flow else queue
