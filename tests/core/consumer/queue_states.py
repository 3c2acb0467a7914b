"""The state of a queue, for tests of single parts of the consumer."""

import time
from types import SimpleNamespace

from postroom.base.policy.failures import Origin
from postroom.core.consumer.gates.keyed_gates import Gates
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recoveries.isolation import Isolation
from postroom.core.consumer.state.active_queues import ActiveQueues


def queue_state(declaration, active=None):
    return QueueState(declaration, active or ActiveQueues(), Origin(), time.monotonic(), local_gate, isolation)


def local_gate(queue):
    return Gates(SimpleNamespace(keeps_lines=False), queue.add).for_queue(queue, lambda: None)


def isolation(queue):
    """Returns an ``Isolation`` without a settlement, which therefore cannot divert a suspect."""
    return Isolation(queue, SimpleNamespace(tasks=None), None)


class NoHooks:
    """The ``Hooks`` of an application that has none."""

    def stores_endings(self, queue, headers):
        return False

    async def record(self, event, headers):
        return ""

    async def notify(self, event, headers):
        pass
