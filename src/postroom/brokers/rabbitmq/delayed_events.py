"""Finds a queue's events in the shared delay queues, to list them, cancel them or make them due."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import itemgetter

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.errors import Unsupported

from . import delays, due_times, messages, topology
from .amqp.connection import AMQPConnection, NotPermitted
from .browse import BrowsedEvent, Judge, lock, visit
from .confirms import ConfirmChannel
from .rotation import CarefulReader


class IdLookup(Struct, frozen=True):
    """Finds or deletes a queue's delayed events by their ids. Another process may carry it out, even after its caller
    has given up, so it says by a time which events it means.

    Attributes:
        delete_until: For each id, the time until which the events that are to be deleted were published.
        only_one: Whether it ends when it has deleted an event, and returns that.
        returns_kept: Whether it returns the last event that it has kept.
    """

    queue: str
    delete_until: dict[str, float]
    only_one: bool = False
    returns_kept: bool = False


class FoundEvent(Struct, frozen=True):
    """A delayed event as RabbitMQ has delivered it, with the seconds until it is due."""

    seconds: float
    properties: bytes
    body: bytes

    @property
    def message(self) -> Message:
        return messages.decode(self.properties, self.body).message


class LookupResult(Struct):
    """What an ``IdLookup`` has found. ``kept`` says for each id when its remaining events were published."""

    kept: dict[str, list[float]] = {}
    last_kept: FoundEvent | None = None
    deleted: FoundEvent | None = None


async def delayed(
    connection: AMQPConnection, reader: CarefulReader, queues: Sequence[str]
) -> dict[str, list[tuple[float, Message]]]:
    """Returns, by queue, the delayed events, each with the seconds until it is due, soonest first."""
    found: dict[str, dict[str, tuple[float, Message]]] = {queue: {} for queue in queues}

    def note(queue: str, seconds: float, event: BrowsedEvent) -> SweepAction:
        found[queue][event.message.id] = seconds, event.message
        return SweepAction.KEEP

    await _visit_delayed(connection, reader, {queue: partial(note, queue) for queue in queues})
    return {queue: sorted(events.values(), key=itemgetter(0)) for queue, events in found.items()}


async def delete_delayed(
    connection: AMQPConnection,
    reader: CarefulReader,
    queue: str,
    which: Callable[[Message], bool],
    only_one: bool = False,
) -> int:
    """Deletes the delayed events that ``which`` selects, or ``only_one`` of them, and returns their number."""
    deleted = 0

    def decide(_: float, event: BrowsedEvent) -> SweepAction:
        nonlocal deleted
        is_chosen = which(event.message)
        deleted += is_chosen
        return SweepAction.DROP if is_chosen else SweepAction.KEEP

    await _visit_delayed(connection, reader, {queue: decide}, lambda: only_one and deleted > 0)
    return deleted


async def look_up(
    connection: AMQPConnection, reader: CarefulReader, lookups: Sequence[IdLookup]
) -> list[LookupResult]:
    """Carries out all lookups in one reading, and returns their results in the same order."""
    results = [LookupResult() for _ in lookups]
    by_id: defaultdict[tuple[str, str], list[tuple[IdLookup, LookupResult]]] = defaultdict(list)
    for lookup, result in zip(lookups, results, strict=True):
        for event_id in lookup.delete_until:
            by_id[lookup.queue, event_id].append((lookup, result))
    unfinished_count = len(lookups)

    def decide(queue: str, seconds: float, event: BrowsedEvent) -> SweepAction:
        nonlocal unfinished_count
        message = event.message
        askers = [(lookup, result) for lookup, result in by_id.get((queue, message.id), ()) if not result.deleted]
        for lookup, result in askers:
            if message.published <= lookup.delete_until[message.id]:
                if lookup.only_one:
                    result.deleted = FoundEvent(seconds, event.properties, event.body)
                    unfinished_count -= 1
                return SweepAction.DROP
        for lookup, result in askers:
            result.kept.setdefault(message.id, []).append(message.published)
            if lookup.returns_kept:
                result.last_kept = FoundEvent(seconds, event.properties, event.body)
        return SweepAction.KEEP

    judges = {lookup.queue: partial(decide, lookup.queue) for lookup in lookups}
    await _visit_delayed(connection, reader, judges, lambda: not unfinished_count)
    return results


async def make_due(
    connection: AMQPConnection, reader: CarefulReader, queue: str, which: Callable[[Message], bool]
) -> int:
    """Makes the delayed events that ``which`` selects due now, and returns their number. It rejects them in each
    delay queue, and RabbitMQ dead-letters them as if they had expired, so a crash can neither lose nor duplicate
    one."""
    generations: dict[str, int | None] = {}  # by id: the event's generation, or None if it is not selected

    def decide(_: float, browsed: BrowsedEvent) -> SweepAction:
        event = browsed.message
        generation = h.number(event.headers, h.GENERATION)
        if event.id not in generations:
            generations[event.id] = generation if which(event) else None
        # An event with another generation has run meanwhile, and waits for its next attempt.
        return SweepAction.REQUEUE if generations[event.id] == generation else SweepAction.KEEP

    await _visit_delayed(connection, reader, {queue: decide})
    return sum(generation is not None for generation in generations.values())


async def _visit_delayed(
    connection: AMQPConnection,
    reader: CarefulReader,
    judges: Mapping[str, Callable[[float, BrowsedEvent], SweepAction]],
    is_done: Callable[[], bool] = lambda: False,
) -> None:
    """Calls each queue's judge with the seconds until each of its delayed events is due, and the event, and applies
    its action, until ``is_done``. Raises Unsupported if this account may not read the delay queues.

    It starts at the highest delay queue, because events move down, and so may see an event twice. It visits
    ``UNROUTABLE`` last."""
    awaited_ids: defaultdict[int, set[str]] = defaultdict(set)  # ids of the events that move down, by their next rung

    async def decide(level: int, page: list[BrowsedEvent]) -> list[SweepAction]:
        actions = []
        for event in page:
            if is_done():
                break
            queue = queue_in(event.key)
            seconds = due_in(queue, level, event) if queue in judges else None
            if seconds is None:
                actions.append(SweepAction.KEEP)
                continue
            action = judges[queue](seconds, event)
            actions.append(action)
            awaited_ids[level].discard(event.message.id)
            if action is SweepAction.REQUEUE:
                awaited_ids[delays.next_level(event.key, level)].add(event.message.id)
        return actions

    try:
        for level in reversed(range(delays.RUNGS)):
            await visit(connection, delays.rung(level), partial(decide, level), awaited=awaited_ids[level])
            if is_done():
                return
        await visit_unroutable(connection, reader, partial(decide, -1), at_once=True)
    except NotPermitted as error:
        raise Unsupported(
            f"this account may not read RabbitMQ's delay queues ({error}): give it the permission to read "
            r"postroom\.delay\..*"
        ) from error


async def visit_unroutable(
    connection: AMQPConnection, reader: CarefulReader, judge: Judge, at_once: bool = False
) -> None:
    """Passes the events in ``UNROUTABLE`` to ``judge``, and applies its actions. A requeued event is published to its
    own queue, for when it is due or ``at_once``. Raises BrokerError, also if that queue is still missing."""
    if not await delays.count_unroutable(connection):
        return
    await lock(connection, delays.UNROUTABLE)
    confirms = await ConfirmChannel.on(connection)

    async def requeue(event: BrowsedEvent) -> None:
        moment = None if at_once else event.early
        await due_times.put_back(confirms, event.message, queue_in(event.key), moment)

    await reader.visit(connection, delays.UNROUTABLE, judge, requeue)


async def without_queue(connection: AMQPConnection, reader: CarefulReader) -> dict[str, int]:
    """Returns, by queue, how many events became due while their queue was missing. If reading them could delete them,
    returns only their total, under the name ``UNROUTABLE``, because monitoring calls this again and again."""
    waiting = await delays.count_unroutable(connection)
    if not waiting:
        return {}
    if await reader.risk(delays.UNROUTABLE):
        return {delays.UNROUTABLE: waiting}
    counts: Counter[str] = Counter()

    async def count(page: list[BrowsedEvent]) -> list[SweepAction]:
        counts.update(queue_in(event.key) for event in page)
        return [SweepAction.KEEP] * len(page)

    await visit_unroutable(connection, reader, count)
    return dict(counts)


def queue_in(key: str) -> str:
    """Returns the Postroom queue of a delayed event with this routing key."""
    return topology.queue_of(delays.destination(key))


def due_in(queue: str, level: int, event: BrowsedEvent) -> int | None:
    """Returns the seconds until an event in rung ``level`` (-1 for ``UNROUTABLE``) is due, or None if it belongs to
    another queue. A retry from release 0.3 or earlier lacks its due time, and gets the longest time that may be
    left."""
    if queue_in(event.key) != queue:
        return None
    moment = event.early if level < 0 else due_times.due(event.routing_key, event.properties, event.message)
    if moment is not None:
        return max(0, round(moment - time.time()))
    # The binary digits up to ``level`` are the part of the delay that this rung and the lower ones provide.
    return int((delays.delay_of(event.routing_key) or 0) % 2 ** (level + 1))
