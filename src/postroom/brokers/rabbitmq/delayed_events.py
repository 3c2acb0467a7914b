"""Finding delayed events of a queue among those of all queues: to show, cancel or hasten them."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial

from postroom.brokers.base import SweepAction
from postroom.errors import Unsupported
from postroom.wire import headers as h
from postroom.wire.message import Message

from . import delays, topology
from .amqp.connection import Connection, NotPermitted
from .browse import Judge, turn, visit
from .confirms import ConfirmChannel


async def delayed(
    connection: Connection, queue: str, which: Callable[[Message], bool] = lambda _: True
) -> list[tuple[float, Message]]:
    """The delayed events for which ``which`` returns true, each with the seconds until it is due, the next one first.
    A retry does not say when its wait began, so it may be due earlier."""
    found: dict[str, tuple[float, Message]] = {}

    def note(seconds: float, event: Message) -> SweepAction:
        if which(event):
            found[event.id] = seconds, event
        return SweepAction.KEEP

    await _visit_delayed(connection, queue, note)
    return sorted(found.values(), key=lambda one: one[0])


async def cancel_delayed(connection: Connection, queue: str, event_id: str) -> bool:
    """Deletes this event if it is delayed."""
    fates = await _visit_delayed(
        connection, queue, lambda _, event: SweepAction.DROP if event.id == event_id else SweepAction.KEEP
    )
    return SweepAction.DROP in fates


async def make_due(connection: Connection, queue: str, which: Callable[[Message], bool]) -> int:
    """As ``Broker.make_due``. We reject the events in each delay queue, and RabbitMQ moves them on as if they had
    expired. So we need no copies, and a crash can neither lose nor double an event."""
    chosen: dict[str, int | None] = {}  # by id: the event's generation

    def decide(_: float, event: Message) -> SweepAction:
        generation = h.number(event.headers, h.GENERATION)
        if event.id not in chosen:
            chosen[event.id] = generation if which(event) else None
        # With another generation, it has run meanwhile, and waits for its next attempt.
        return SweepAction.REQUEUE if chosen[event.id] == generation else SweepAction.KEEP

    await _visit_delayed(connection, queue, decide)
    return sum(generation is not None for generation in chosen.values())


async def _visit_delayed(
    connection: Connection, queue: str, judge: Callable[[float, Message], SweepAction]
) -> set[SweepAction]:
    """Calls ``judge`` with the seconds until each delayed event is due, and the event. Returns what it has returned.
    Begins with the highest delay queue, because the events move down, and may be met twice. Ends with those that were
    due when the queue was missing, or as soon as an event is dropped."""
    coming: defaultdict[int, set[str]] = defaultdict(set)  # what moves on, by the next delay queue
    fates: set[SweepAction] = set()

    async def decide(level: int, page: list[tuple[str, Message]]) -> list[SweepAction]:
        decided = []
        for key, event in page:
            if SweepAction.DROP in fates:
                break
            seconds = due_in(queue, level, key, event)
            fate = SweepAction.KEEP if seconds is None else judge(seconds, event)
            decided.append(fate)
            fates.add(fate)
            coming[level].discard(event.id)
            if fate is SweepAction.REQUEUE:
                coming[delays.next_level(key, level)].add(event.id)
        return decided

    try:
        for level in reversed(range(delays.RUNGS)):
            await visit(connection, delays.rung(level), partial(decide, level), awaited=coming[level])
            if SweepAction.DROP in fates:
                return fates
        await visit_unroutable(connection, partial(decide, -1))
    except NotPermitted as error:
        raise Unsupported(
            f"this account may not read RabbitMQ's delay queues ({error}): give it the permission to read "
            r"postroom\.delay\..*"
        ) from error
    return fates


async def visit_unroutable(connection: Connection, judge: Judge) -> None:
    """As ``visit``, for the events that were due when their queue was missing. They are requeued there. Raises
    BrokerError, also if a queue is still missing."""
    if not await delays.count_unroutable(connection):
        return
    await turn(connection, delays.UNROUTABLE)
    confirms = await ConfirmChannel.on(connection)
    await visit(
        connection,
        delays.UNROUTABLE,
        judge,
        lambda key, event: confirms.republish(event, event.headers, topology.EXCHANGE, queue_in(key)),
    )


async def without_queue(connection: Connection) -> dict[str, int]:
    """As ``Broker.without_queue``."""
    found: Counter[str] = Counter()

    async def count(page: list[tuple[str, Message]]) -> list[SweepAction]:
        found.update(queue_in(key) for key, _ in page)
        return [SweepAction.KEEP] * len(page)

    await visit_unroutable(connection, count)
    return dict(found)


def queue_in(key: str) -> str:
    """The queue of a delayed event with this routing key."""
    return topology.queue_of(delays.goal(key))


def due_in(queue: str, level: int, key: str, message: Message) -> int | None:
    """In how many seconds an event in this delay queue is due; None for one that goes to another queue. ``level`` is
    -1 in ``UNROUTABLE``.

    The event says when it was published, and its routing key how long it waits in all. A retry does not say when its
    wait began, so it waits for the longest time that may be left.
    """
    if queue_in(key) != queue:
        return None
    if level < 0:
        return 0
    digits = key.split(".", delays.RUNGS)[:-1]
    if h.GENERATION in message.headers:
        return int("".join(digits[-level - 1 :]), 2)
    return max(0, round(message.published + int("".join(digits), 2) - time.time()))
