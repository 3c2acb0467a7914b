"""Administrative operations on queues."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Final

from msgspec import structs

from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.base.wire.stream import CANCELLED
from postroom.brokers.interface.administration import DeletedCallback, MoveCallback
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.interface.inspection import Figures
from postroom.errors import BrokerError

from . import absences, dead_letters, delays, note_stream, notices, readers, topology
from .amqp.connection import AMQPConnection, NotPermitted
from .browse import BrowsedEvent, visit
from .cancelled_events import CancelledEvents
from .connecting import ConnectionFactory
from .declaring import declare_all
from .delayed_events import due_in, visit_unroutable
from .rotation import CarefulReader

if TYPE_CHECKING:
    from .management import QueueSample

MAX_CONCURRENT_COUNTS: Final = 16
"""How many queues are counted concurrently on one connection."""


async def declare(connection: AMQPConnection, queue: str, keys: bool, declared: set[str]) -> None:
    """Declares everything that the queue's publishers and workers need, so that their accounts need no configure
    permission. That includes shards with ``keys``, and otherwise the urgent queue. The shared exchanges and queues
    are declared once: ``delays.DUE`` in ``declared`` records that."""
    if delays.DUE not in declared:
        await topology.declare_exchanges(connection)
        await topology.declare_control(connection)
        await delays.declare_ladder(connection)
        await topology.declare_probes(connection)
        await absences.announce(connection, map(delays.rung, range(delays.RUNGS)))
        declared.add(delays.DUE)
    await topology.declare_queue(connection, queue)
    if note_stream.stream_of(queue) not in declared:
        await declare_all(connection, [note_stream.declaration(queue)])
        declared.add(note_stream.stream_of(queue))
    if keys:
        await topology.declare_shards(connection, queue)
        await absences.announce(connection, [topology.members(queue)])
    else:
        await topology.declare_urgent(connection, queue)
    await topology.main_queue(queue).exists(connection)  # fails for an account that has no permissions here


async def all_figures(
    connection: AMQPConnection, queues: Sequence[str], declared: set[str]
) -> dict[str, Figures | BrokerError]:
    """Returns each queue's metrics, or the BrokerError that counting it raised. Also verifies the declarations of the
    queues that are not in the set ``declared``, and adds them to it."""
    slots = asyncio.Semaphore(MAX_CONCURRENT_COUNTS)
    are_all_paused = bool(await notices.is_paused(connection, ALL_QUEUES))

    async def figures_or_error(queue: str) -> Figures | BrokerError:
        async with slots:
            try:
                figures = await _read_figures(connection, queue, declared)
                return structs.replace(figures, paused=figures.paused or are_all_paused)
            except BrokerError as error:
                return error

    return dict(zip(queues, await asyncio.gather(*map(figures_or_error, queues)), strict=True))


async def _read_figures(connection: AMQPConnection, queue: str, declared: set[str]) -> Figures:
    counts = await targets(connection, queue)
    if queue not in declared:
        await _check_main_queue(connection, queue)
    letters = await readers.count(connection, topology.dead(queue))
    if letters is not None:  # else it was deleted, and the next dead letter creates it again
        counts[topology.dead(queue)] = letters, 0
        if queue not in declared:
            await topology.dead_queue(queue).check(connection)
            declared.add(queue)
    return _sum_figures(queue, counts, paused=await notices.is_paused(connection, queue) or False)


async def _check_main_queue(connection: AMQPConnection, queue: str) -> None:
    """Verifies the queue's arguments, unless the workers remember that it is adopted. Raises BrokerError."""
    conflict = (absences.CONFLICT, queue)
    if conflict in connection.assumed_missing:
        return
    if await topology.check_queue(connection, queue) is not None:
        connection.found_missing.add(conflict)


async def consumers(connection: AMQPConnection, queues: Sequence[str]) -> dict[str, int]:
    """Returns the number of consumers of each queue that exists and may be counted. That takes one request each."""
    consumer_counts = {}
    for queue in queues:
        with suppress(NotPermitted):
            if (counts := await connection.counts(queue)) is not None:
                consumer_counts[queue] = counts[1]
    return consumer_counts


def sampled(samples: Mapping[str, QueueSample], queue: str, paused: bool) -> Figures | None:
    """Returns the queue's figures from the management API's samples, or None if a sample is missing."""
    own_samples = {name: samples[name] for name in (topology.dead(queue), *topology.parts(queue)) if name in samples}
    if (
        queue not in own_samples
        or topology.dead(queue) not in own_samples
        or any(sample.ready is None for sample in own_samples.values())
    ):
        return None
    counts = {name: (part.ready or 0, part.consumers or 0) for name, part in own_samples.items()}
    counts[topology.dead(queue)] = own_samples[topology.dead(queue)].total, 0
    return _sum_figures(queue, counts, paused=paused)


def with_activity(figures: Figures, samples: Mapping[str, QueueSample], queue: str) -> Figures:
    """Returns the figures with ``in_hand`` and ``rate``, summed over the queue, its shards and its urgent queues."""
    own_samples = [samples[name] for name in topology.parts(queue) if name in samples]
    in_hand = [sample.in_hand for sample in own_samples if sample.in_hand is not None]
    rates = [sample.rate for sample in own_samples if sample.rate is not None]
    return structs.replace(figures, in_hand=sum(in_hand) if in_hand else None, rate=sum(rates) if rates else None)


def _sum_figures(queue: str, counts: Mapping[str, tuple[int, int]], paused: bool) -> Figures:
    """Sums up a queue's figures. ``counts`` has the ready events and consumers of each of its RabbitMQ queues."""
    ready = {name: ready for name, (ready, _) in counts.items()}
    dead = ready.pop(topology.dead(queue), 0)
    return Figures(
        ready=sum(ready.values()),
        in_hand=None,
        delayed=None,
        dead=dead,
        consumers=max(counts[queue][1], int(_has_consumer(counts))),
        oldest=None,
        paused=paused,
    )


def _has_consumer(counts: Mapping[str, tuple[int, int]]) -> bool:
    """A worker that stops or pauses counts as a consumer only of those parts from which it still holds events."""
    return any(consumers for _, consumers in counts.values())


async def has_worker(connection: AMQPConnection, queue: str) -> bool:
    """Returns whether any part of the queue has a consumer, as far as this account can tell. Raises MissingQueue."""
    try:
        return _has_consumer(await targets(connection, queue))
    except NotPermitted:
        return False


async def targets(connection: AMQPConnection, queue: str) -> dict[str, tuple[int, int]]:
    """Returns the numbers of ready events and consumers for each RabbitMQ queue that holds events of ``queue``: the
    main queue, then any shards, then any urgent queues. Raises MissingQueue."""
    counts_by_name = {queue: await topology.counts(connection, queue)}
    names = [queue]
    if await topology.may_use(connection, topology.members(queue)):
        names += topology.shards(queue)
    if await connection.counts(topology.urgent(queue)) is not None:
        names += [topology.urgent(name) for name in names]
    for name in names[1:]:
        if (counts := await connection.counts(name)) is not None:
            counts_by_name[name] = counts
    return counts_by_name


async def purge(connection: AMQPConnection, queue: str, on_deleted: DeletedCallback) -> int:
    """Deletes the ready events of the queue, its shards and its urgent queues, and returns their number. Delayed
    events stay. It reads them for as long as ``on_deleted`` wants them. Raises MissingQueue."""
    deleted = 0
    is_listing = on_deleted([])

    async def drop(page: list[BrowsedEvent]) -> list[SweepAction]:
        nonlocal deleted, is_listing
        if not is_listing:
            return []
        deleted += len(page)
        is_listing = on_deleted([event.message for event in page])
        return [SweepAction.DROP] * len(page)

    for name, (_, consumers) in (await targets(connection, queue)).items():
        is_readable = not consumers or name in (queue, topology.urgent(queue))  # A shard has one active consumer.
        if is_listing and is_readable:
            await visit(connection, name, drop, has_workers=True)
        deleted += (await connection.call("queue_purge", queue=name)).message_count
    return deleted


async def move_out(
    connection: AMQPConnection, connect: ConnectionFactory, reader: CarefulReader, queue: str, receive: MoveCallback
) -> None:
    """Passes the queue's ready events, delayed events and dead letters to ``receive`` in batches, and deletes each
    batch afterwards. Cancelled events are only deleted. Events that arrive meanwhile may stay."""
    cancelled = CancelledEvents(connect)
    try:
        await cancelled.read()
    except NotPermitted as error:
        raise BrokerError(
            f"{queue} is not moved, because this account may not read the list of cancellations, so cancelled jobs "
            f"would run. Use an account that may read {CANCELLED}. Reason: {error}"
        ) from error

    async def take(
        due: Callable[[BrowsedEvent], float | None], page: list[BrowsedEvent], *, dead: bool = False
    ) -> list[SweepAction]:
        """Moves a page of events. ``due`` returns an event's remaining delay, or None if the event must stay."""
        events = [(due(event), dead_letters.with_reason(event) if dead else event.message) for event in page]
        for delay, group in groupby(events, lambda delay_and_event: delay_and_event[0]):
            batch = [event for _, event in group if dead or not cancelled.includes(queue, event, has_schemas=False)]
            if delay is not None and batch:
                await asyncio.to_thread(receive, batch, delay, dead=dead)
        return [SweepAction.KEEP if delay is None else SweepAction.DROP for delay, _ in events]

    def remaining(event: BrowsedEvent) -> int:
        return max(0, round((event.early or 0) - time.time()))

    for name in await targets(connection, queue):
        await visit(connection, name, partial(take, remaining), has_workers=True)
    for level in range(delays.RUNGS):  # lowest first, or events could move into the queue unseen
        await visit(connection, delays.rung(level), partial(take, partial(due_in, queue, level)))
    await visit_unroutable(connection, reader, partial(take, partial(due_in, queue, -1)))
    await reader.visit(connection, topology.dead(queue), partial(take, lambda _: 0, dead=True))
