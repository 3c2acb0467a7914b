"""The roles of queues, and the names of the two that accompany the queue of a flow. Only this module knows their
suffixes. To learn a queue's role, ask its declaration: see ``core.queues.roles``."""

from enum import Enum
from typing import Final

_STEPS_SUFFIX: Final = ".steps"
_SIGNALS_SUFFIX: Final = ".signals"


class QueueRole(Enum):
    """What a queue's events are. Executors send the values to their consumer."""

    JOB = "job"
    """Jobs, or the events of any other handler."""
    FLOW = "flow"
    STEPS = "steps"
    """The parallel steps of a flow."""
    SIGNALS = "signals"
    """The notifications, timeouts and cancellations of a flow."""

    @property
    def accompanies_flow(self) -> bool:
        return self in (QueueRole.STEPS, QueueRole.SIGNALS)


def steps_queue(flow_queue: str) -> str:
    return flow_queue + _STEPS_SUFFIX


def signals_queue(flow_queue: str) -> str:
    return flow_queue + _SIGNALS_SUFFIX


def accompanied_queue(queue: str) -> str:
    """Returns the name of the flow's queue, given that of its steps or its signals."""
    return queue.rpartition(".")[0]


def role_by_name(queue: str) -> QueueRole:
    """Guesses the role of a queue whose declaration is unknown. The name does not tell a flow's own queue from a
    job's."""
    if queue.endswith(_STEPS_SUFFIX):
        return QueueRole.STEPS
    if queue.endswith(_SIGNALS_SUFFIX):
        return QueueRole.SIGNALS
    return QueueRole.JOB
