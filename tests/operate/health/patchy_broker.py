"""A broker that fails to answer about some queues."""

from collections.abc import Sequence

from postroom.brokers.interface.inspection import Figures, MissingQueue
from postroom.brokers.memory import MemoryBroker
from postroom.errors import BrokerError


class PatchyBroker(MemoryBroker):
    """Lists three queues: ``there`` exists, ``missing`` does not, and ``silent`` times out."""

    def queues(self) -> list[str]:
        return ["there", "missing", "silent"]

    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        errors = {"missing": MissingQueue("not there"), "silent": BrokerError("no answer within 10 seconds")}
        return {queue: errors.get(queue) or figures for queue, figures in super().all_figures(queues).items()}
