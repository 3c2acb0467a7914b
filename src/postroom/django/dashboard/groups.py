"""Combines the three queues of a flow, so that the pages show it as one."""

from collections.abc import Callable, Sequence

from msgspec import Struct

from postroom.base.wire.flow_queues import steps_queue
from postroom.operate.events.flows import flow_queue_of_signals
from postroom.operate.health.listing import ListedQueue
from postroom.operate.health.metrics import ALL_QUEUES, Interval

IntervalReader = Callable[[str], list[Interval]]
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
            for internal_queue in (steps_queue(flow), state.queue):
                groups[flow].parts.extend(groups.pop(internal_queue).parts)
    return groups


def read_group_activity(group: QueueGroup, read_intervals: IntervalReader) -> Activity:
    """Returns the activity of a single queue, or that of a flow together with its steps."""
    own_intervals = read_intervals(group.name)
    if not group.is_flow:
        return Activity(own_intervals, succeeded=[interval.consumed for interval in own_intervals])
    _, step_queue, signal_queue, *_ = group.queues
    step_intervals = read_intervals(step_queue)
    signal_intervals = read_intervals(signal_queue)
    intervals = []
    for flow, steps, signals in zip(own_intervals, step_intervals, signal_intervals, strict=True):
        # Signals run none of the application's code, so only their failures are of interest.
        signal_failures = Interval(failed=signals.failed, buried=signals.buried)
        intervals.append(Interval.combined([flow, steps, signal_failures]))
    return Activity(intervals, succeeded=[interval.flows_ended for interval in own_intervals])


def read_total_activity(groups: Sequence[QueueGroup], read_intervals: IntervalReader) -> Activity:
    """Returns the activity of all queues together."""
    intervals = read_intervals(ALL_QUEUES)
    success_counts = [interval.consumed for interval in intervals]
    for group in groups:
        if not group.is_flow:
            continue
        # A flow counts once, at its end, instead of once for each of its events.
        for queue in group.queues:
            for index, interval in enumerate(read_intervals(queue)):
                success_counts[index] += interval.flows_ended - interval.consumed
    return Activity(intervals, succeeded=[max(0, count) for count in success_counts])
