"""Combines a flow's queue with its helper queues, so that ``postroom queues`` and the dashboard show them as one."""

from collections.abc import Sequence

from msgspec import Struct

from postroom.base.wire.flow_queues import steps_queue
from postroom.operate.events.flows import flow_queue_of_signals

from .listing import ListedQueue


class QueueGroup(Struct, frozen=True):
    """A single queue, or a flow's queue followed by its queues of steps and signals."""

    parts: list[ListedQueue]

    @property
    def name(self) -> str:
        return self.parts[0].queue

    @property
    def queues(self) -> list[str]:
        return [part.queue for part in self.parts]

    @property
    def is_flow(self) -> bool:
        return len(self.parts) > 1


def group_queues(queues: Sequence[ListedQueue]) -> dict[str, QueueGroup]:
    """Returns the groups by name. Each queue is in exactly one."""
    groups = {state.queue: QueueGroup([state]) for state in queues}
    for state in queues:
        flow = flow_queue_of_signals(state.queue)
        if flow in groups and state.queue in groups and steps_queue(flow) in groups:
            for helper_queue in (steps_queue(flow), state.queue):
                groups[flow].parts.extend(groups.pop(helper_queue).parts)
    return groups
