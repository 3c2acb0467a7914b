"""Provides ``queue_figures``, which gives programs the numbers that ``postroom queues`` shows."""

from msgspec import Struct, structs

from postroom.base.policy.report import RunningEventReport
from postroom.base.system.threads import refuse_on_a_loop
from postroom.core.queues import registry
from postroom.core.queues.queue import QueueLike
from postroom.core.relay.sources import publish_unrelayed, relayed_sources
from postroom.core.runtime.runtime import broker, current
from postroom.errors import BrokerError, UnknownQueue
from postroom.operate.events.outbox import read_outboxes

from .listing import ListedQueue, list_queues


class QueueFigures(Struct, frozen=True):
    """The metrics of one queue at one moment. Times are in seconds. None means that a value is unknown, or that there
    is none.

    Attributes:
        queue: The queue's name.
        ready: How many jobs wait for a worker.
        in_hand: How many jobs workers hold.
        running: The job that has run for longest, with its id as ``event`` and its run time as ``seconds``.
        consumers: How many workers serve the queue.
        delayed: How many jobs are not due yet.
        put_off: How many jobs the queue's limits have postponed.
        dead: The number of dead letters.
        oldest: The age of the oldest ready job.
        rate: How many jobs a second have recently left the queue.
        time_to_clear: The estimated time until the ready jobs are done, if nothing new comes.
        paused: Whether the queue is paused.
        outbox: How many jobs wait in an outbox.
        outbox_oldest: How long the oldest of those has waited.
        waiting_flows: How many flows wait for their steps or a notification, and so have no job.
    """

    queue: str
    ready: int
    in_hand: int | None
    running: RunningEventReport | None
    consumers: int
    delayed: int | None
    put_off: int
    dead: int
    oldest: float | None
    rate: float | None
    time_to_clear: float | None
    paused: bool
    outbox: int | None
    outbox_oldest: float | None
    waiting_flows: int = 0


def queue_figures(*queues: QueueLike) -> dict[str, QueueFigures]:
    """Returns the metrics that ``postroom queues`` shows, as a ``QueueFigures`` for each queue's name.

    If a worker does not answer, this takes 2 seconds. It imports the application's jobs and Celery's tasks if only
    they can say which queues there are.

    Args:
        *queues: Queues, jobs, flows or names; by default all queues. One that has never been used is then left out,
            unless this process has declared it or the broker is RabbitMQ.

    Raises:
        BrokerError: The broker does not respond, even for just one of the queues.
        UnknownQueue: No queue has this name.
        PostroomError: Nothing says which queues there are, or the call would block a running event loop.
    """
    refuse_on_a_loop("queue_figures", "asyncio.to_thread(queue_figures, …)")
    names = [queue if isinstance(queue, str) else registry.find_queue(queue).name for queue in queues]
    if not names and not broker().lists_queues:
        current().registry.import_handlers()
    publish_unrelayed()
    outboxes = read_outboxes(relayed_sources())
    try:
        states = list_queues(broker(), names, outboxes, flows=True).queues
    except UnknownQueue:
        current().registry.import_handlers()
        states = list_queues(broker(), names, outboxes, flows=True).queues
    for state in states:
        if state.error is not None:
            raise BrokerError(state.error)
    return {state.queue: figures_of_listed_queue(state) for state in states}


def figures_of_listed_queue(state: ListedQueue) -> QueueFigures:
    """Returns the figures of a queue for which the broker has answered. One that does not exist yet is empty."""
    outbox = state.outbox
    broker_figures = structs.asdict(state.figures_or_empty)
    del broker_figures["held_for"]
    return QueueFigures(
        **broker_figures,
        queue=state.queue,
        running=state.running,
        put_off=state.put_off,
        time_to_clear=state.time_to_clear,
        outbox=None if outbox is None else outbox.depth,
        outbox_oldest=outbox.age if outbox is not None and outbox.depth else None,
        waiting_flows=state.waiting_flows,
    )
