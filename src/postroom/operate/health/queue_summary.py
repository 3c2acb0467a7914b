"""Calculates the numbers that ``postroom queues`` and the dashboard show for a queue. Both only format them."""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct, structs

from .delayed import DelayedCounts
from .listing import ListedQueue, running_count


class QueueSummary(Struct, frozen=True, kw_only=True):
    """The numbers of one queue at one moment. None means that a number is unknown, or that there is none.

    Attributes:
        queue: The queue's name.
        ready: How many jobs wait for a worker.
        prefetched: How many jobs workers have fetched, but not started.
        running: How many jobs have started.
        retrying: How many jobs wait for their next attempt.
        scheduled: How many jobs wait for their time. The timers of flows do not count.
        is_sample: Whether only some delayed jobs were read. Then ``retrying`` is a lower bound, and ``scheduled`` is
            an upper bound or unknown.
        postponed: How many jobs the queue's limits have postponed.
        dead: The number of dead letters.
        sleeping_flows: How many flows sleep.
        waiting_flows: How many flows wait for their steps or for a notification.
        workers: How many workers serve the queue.
        rate: How many jobs a second have recently left the queue.
        oldest_age: The age of the oldest ready job, in seconds.
        longest_run_time: The seconds since the longest-running job has started.
        time_to_clear: The estimated seconds until the ready jobs are done. There is no estimate during a pause.
        held_for: The seconds for which a ``Retry`` still holds the whole queue.
        is_paused: Whether the queue is paused.
    """

    queue: str
    ready: int | None = None
    prefetched: int = 0
    running: int | None = None
    retrying: int | None = None
    scheduled: int | None = None
    is_sample: bool = False
    postponed: int = 0
    dead: int | None = None
    sleeping_flows: int | None = None
    waiting_flows: int = 0
    workers: int | None = None
    rate: float | None = None
    oldest_age: float | None = None
    longest_run_time: float | None = None
    time_to_clear: float | None = None
    held_for: float = 0.0
    is_paused: bool = False

    @property
    def has_backlog(self) -> bool:
        """Whether any job waits for a worker or for a limit."""
        return bool(self.ready or self.postponed)


def summarize_queues(
    queues: Sequence[ListedQueue], delayed_counts: Mapping[str, DelayedCounts]
) -> dict[str, QueueSummary]:
    """Returns the summary of each queue by its name. ``delayed_counts`` comes from a ``DelayedCounter``."""
    return {state.queue: summarize_queue(state, delayed_counts.get(state.queue)) for state in queues}


def summarize_queue(state: ListedQueue, delayed_counts: DelayedCounts | None = None) -> QueueSummary:
    """Returns the summary of a queue. A queue that does not exist yet counts as empty."""
    if state.error:
        return QueueSummary(queue=state.queue, waiting_flows=state.waiting_flows)
    figures = state.figures_or_empty

    retrying = scheduled = None
    is_sample = False
    if delayed_counts is not None:
        retrying = delayed_counts.retrying
        scheduled = _count_scheduled(state, delayed_counts)
        is_sample = delayed_counts.unread > 0
    elif state.retrying_in_consumers:
        retrying = state.retrying_in_consumers
        is_sample = True

    longest_run_time = None
    if state.running is not None:
        longest_run_time = state.running.seconds

    time_to_clear = state.time_to_clear
    if figures.paused and figures.ready:
        time_to_clear = None

    return QueueSummary(
        queue=state.queue,
        ready=figures.ready,
        prefetched=sum(report.prefetched for report in state.reports),
        running=running_count(state),
        retrying=retrying,
        scheduled=scheduled,
        is_sample=is_sample,
        postponed=state.put_off,
        dead=figures.dead,
        sleeping_flows=state.sleeping_flows,
        waiting_flows=state.waiting_flows,
        workers=figures.consumers,
        rate=figures.rate,
        oldest_age=figures.oldest,
        longest_run_time=longest_run_time,
        time_to_clear=time_to_clear,
        held_for=state.held_for,
        is_paused=figures.paused,
    )


def combine_summaries(parts: Sequence[QueueSummary]) -> QueueSummary:
    """Returns the summary of a flow's queues together. The name, the workers and the flows are those of the first."""
    first, *helpers = parts
    if not helpers:
        return first
    rates = [part.rate for part in parts if part.rate is not None]
    backlogs = [part for part in parts if part.has_backlog] or [first]
    times_to_clear = [part.time_to_clear for part in backlogs]
    return structs.replace(
        first,
        ready=_add_counts(part.ready for part in parts),
        prefetched=sum(part.prefetched for part in parts),
        running=_add_counts(part.running for part in parts),
        retrying=_add_counts(part.retrying for part in parts),
        scheduled=_add_counts(part.scheduled for part in parts),
        is_sample=any(part.is_sample for part in parts),
        postponed=sum(part.postponed for part in parts),
        dead=_add_counts(part.dead for part in parts),
        rate=sum(rates) if rates else None,
        oldest_age=_longest(part.oldest_age for part in parts),
        longest_run_time=_longest(part.longest_run_time for part in parts),
        time_to_clear=None if None in times_to_clear else _longest(times_to_clear),
        held_for=max(part.held_for for part in parts),
        is_paused=any(part.is_paused for part in parts),
    )


def _add_counts(counts: Iterable[int | None]) -> int | None:
    """Returns the sum, or None if a count is unknown."""
    total = 0
    for count in counts:
        if count is None:
            return None
        total += count
    return total


def _longest(durations: Iterable[float | None]) -> float | None:
    return max((seconds for seconds in durations if seconds is not None), default=None)


def _count_scheduled(state: ListedQueue, counts: DelayedCounts) -> int:
    """Returns the number of scheduled jobs, or an upper bound if some delayed events were not read."""
    delayed_total = state.figures_or_empty.delayed or 0
    # Each sleeping flow has a timer, which may be among the unread events.
    timer_count = state.sleeping_flows or 0
    upper_bound = min(counts.scheduled + counts.unread, delayed_total - counts.retrying - timer_count)
    return max(counts.scheduled, upper_bound)
