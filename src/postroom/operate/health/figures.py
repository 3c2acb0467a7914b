"""``queue_figures``: what ``postroom queues`` shows, for programs."""

from msgspec import Struct, structs

from postroom.base.policy.report import Running
from postroom.base.system.threads import refuse_on_a_loop
from postroom.core.queues import registry
from postroom.core.queues.queue import QueueLike
from postroom.core.runtime.runtime import broker, current
from postroom.errors import BrokerError, UnknownQueue
from postroom.operate.events import read_outboxes

from .listing import ListedQueue, list_queues


class QueueFigures(Struct, frozen=True):
    """One queue at one moment. Times are in seconds. None: unknown, or there is none.

    ``ready``: events that wait for a worker. ``in_hand``: those that consumers have. ``running``: the event that has
    run for longest. ``put_off``: events that the queue's limits have postponed. ``dead``: dead letters. ``oldest``:
    the age of the oldest ready event. ``rate``: how many events a second have recently left the queue.
    ``time_to_clear``: until all ready events are done, if nothing new comes. ``outbox``: events that wait in an
    outbox, and ``outbox_oldest`` for how long the oldest one has. ``waiting_flows``: those
    that wait for their steps or a notification, and so have no event."""

    queue: str
    ready: int
    in_hand: int | None
    running: Running | None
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
    """Returns the figures of these queues, or of all, by name. If a consumer does not answer, this takes 2 seconds.
    It imports the application's workers and Celery's tasks if only they can say which queues there are.

    Raises BrokerError if the broker does not answer, UnknownQueue, and PostroomError on a running event loop, and if
    nothing says which queues there are."""
    refuse_on_a_loop("queue_figures", "asyncio.to_thread(queue_figures, …)")
    names = [each if isinstance(each, str) else registry.find_queue(each).name for each in queues]
    if not names and not broker().lists_queues:
        current().registry.import_workers()
    outboxes = read_outboxes()
    try:
        listed = list_queues(broker(), names, outboxes, flows=True).queues
    except UnknownQueue:
        current().registry.import_workers()
        listed = list_queues(broker(), names, outboxes, flows=True).queues
    for state in listed:
        if state.error is not None:
            raise BrokerError(state.error)
    return {state.queue: figures_of_listed_queue(state) for state in listed}


def figures_of_listed_queue(state: ListedQueue) -> QueueFigures:
    """Returns the figures of a queue for which the broker has answered. One that does not exist yet is empty."""
    outbox = state.outbox
    return QueueFigures(
        **structs.asdict(state.figures_or_empty),
        queue=state.queue,
        running=state.running,
        put_off=state.put_off,
        time_to_clear=state.clear,
        outbox=None if outbox is None else outbox.depth,
        outbox_oldest=outbox.age if outbox is not None and outbox.depth else None,
        waiting_flows=state.waiting_flows,
    )
