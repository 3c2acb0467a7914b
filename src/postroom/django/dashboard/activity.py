"""Adds up the metrics of a flow's three queues, so that the pages count each flow once."""

from collections.abc import Callable, Sequence

from msgspec import Struct

from postroom.operate.health.metrics import ALL_QUEUES, Interval
from postroom.operate.health.queue_groups import QueueGroup

IntervalReader = Callable[[str], list[Interval]]
"""Returns a queue's metrics for some period, as ``MetricsReader.last_hour`` does."""


class Activity(Struct, frozen=True):
    """The metrics of a period. ``succeeded`` has a count for each interval, in which a flow counts only once."""

    intervals: list[Interval]
    succeeded: list[int]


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
