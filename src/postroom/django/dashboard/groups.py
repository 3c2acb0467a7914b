"""Combines the three queues of a flow, so that the pages show it as one."""

from collections.abc import Callable, Sequence

from msgspec import Struct

from postroom.base.wire.flow_queues import steps_queue
from postroom.operate.events.flows import flow_queue_of_signals
from postroom.operate.health.listing import ListedQueue
from postroom.operate.health.metrics import ALL_QUEUES, Interval

IntervalsOf = Callable[[str], list[Interval]]
"""Returns a queue's metrics for some period, as ``MetricsReader.last_hour`` does."""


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


class Activity(Struct, frozen=True):
    """The metrics of a period. ``succeeded`` has a count for each interval, in which a flow counts only once."""

    intervals: list[Interval]
    succeeded: list[int]


def group_queues(queues: Sequence[ListedQueue]) -> dict[str, QueueGroup]:
    """Returns the groups by name. Each queue is in exactly one."""
    groups = {state.queue: QueueGroup([state]) for state in queues}
    for state in queues:
        flow = flow_queue_of_signals(state.queue)
        if flow in groups and steps_queue(flow) in groups:
            groups[flow].parts.extend(groups.pop(steps_queue(flow)).parts + groups.pop(state.queue).parts)
    return groups


def activity_of(group: QueueGroup, intervals_of: IntervalsOf) -> Activity:
    own = intervals_of(group.name)
    if not group.is_flow:
        return Activity(own, [each.consumed for each in own])
    combined = []
    for flow, steps, signals in zip(own, *map(intervals_of, group.queues[1:3]), strict=True):
        # Signals run none of the application's code, so only their failures are of interest.
        combined.append(Interval.combined([flow, steps, Interval(failed=signals.failed, buried=signals.buried)]))
    return Activity(combined, [each.flows_ended for each in own])


def total_activity(groups: Sequence[QueueGroup], intervals_of: IntervalsOf) -> Activity:
    """Returns the activity of all queues together."""
    intervals = intervals_of(ALL_QUEUES)
    of_flows = [intervals_of(queue) for group in groups if group.is_flow for queue in group.queues]
    succeeded = [
        max(0, total.consumed + sum(part.flows_ended - part.consumed for part in parts))
        for total, *parts in zip(intervals, *of_flows, strict=True)
    ]
    return Activity(intervals, succeeded)
