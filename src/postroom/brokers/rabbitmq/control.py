"""Requests about queues, each on a connection of its own that lives as long as the request."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Final, TypeVar

from postroom.brokers.base import Figures, MoveCallback, SweepAction
from postroom.errors import BrokerError
from postroom.threads import in_background
from postroom.wire.message import Message

from . import delays, notices, suspects, topology
from .amqp.connection import Connection
from .browse import visit
from .delayed_events import due_in

if TYPE_CHECKING:
    from .management import Sample

T = TypeVar("T")

AT_ONCE: Final = 16
"""Queues that are asked for their figures at the same time, on one connection."""


def run(connect: Callable[[], Awaitable[Connection]], work: Callable[[Connection], Awaitable[T]]) -> T:
    """Does ``work`` on a new connection and a new event loop: in this thread, or in another one if this thread
    already runs an event loop. Raises BrokerError."""

    async def connected() -> T:
        async with await connect() as connection:
            return await work(connection)

    def run_here() -> T:
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # it leaves the thread's own loop alone
            return runner.run(connected())

    if asyncio._get_running_loop() is None:
        return run_here()
    return in_background(run_here, "postroom-control").result()


async def declare(connection: Connection, queue: str, keys: bool, declared: set[str]) -> None:
    """Everything that publishers and workers of the queue need, so that their accounts need no right to declare. What
    all queues share is declared only once: then ``declared`` has ``delays.DUE``."""
    if delays.DUE not in declared:
        await topology.declare_exchanges(connection)
        await topology.declare_control(connection)
        await delays.declare_ladder(connection)
        await suspects.declare(connection)
        declared.add(delays.DUE)
    await topology.declare_queue(connection, queue)
    if keys:
        await topology.declare_shards(connection, queue)
    else:
        await topology.declare_urgent(connection, queue)
    await topology.main_queue(queue).exists(connection)  # fails for an account that has no rights here


async def all_figures(
    connection: Connection, queues: Sequence[str], declared: set[str]
) -> dict[str, Figures | BrokerError]:
    """As ``Broker.all_figures``. ``declared``: queues whose declarations need no check. Adds those that it has
    checked."""
    turns = asyncio.Semaphore(AT_ONCE)

    async def one(queue: str) -> Figures | BrokerError:
        async with turns:
            try:
                return await _ask(connection, queue, declared)
            except BrokerError as error:
                return error

    return dict(zip(queues, await asyncio.gather(*map(one, queues)), strict=True))


async def _ask(connection: Connection, queue: str, declared: set[str]) -> Figures:
    found = await places(connection, queue)
    if queue not in declared:
        await topology.main_queue(queue).check(connection)
    letters = await connection.counts(topology.dead(queue))
    if letters is not None:  # else somebody has deleted it, and the next dead letter makes it again
        found[topology.dead(queue)] = letters
        if queue not in declared:
            await topology.dead_queue(queue).check(connection)
            declared.add(queue)
    return _figures(queue, found, await notices.is_paused(connection, queue) or False)


def sampled(samples: "Mapping[str, Sample]", queue: str, paused: bool) -> Figures | None:
    """The queue's figures by samples of the management API. None if one is missing."""
    names = [queue, *topology.shards(queue)]
    own = {
        name: samples[name]
        for name in (topology.dead(queue), *names, *map(topology.urgent, names))
        if name in samples
    }
    if queue not in own or topology.dead(queue) not in own or any(sample.ready is None for sample in own.values()):
        return None
    return _figures(queue, {name: (each.ready or 0, each.consumers or 0) for name, each in own.items()}, paused)


def _figures(queue: str, found: Mapping[str, tuple[int, int]], paused: bool) -> Figures:
    """By the ready events and the consumers of each of RabbitMQ's queues that has a part of them."""
    ready = {name: ready for name, (ready, _) in found.items()}
    dead = ready.pop(topology.dead(queue), 0)
    return Figures(
        ready=sum(ready.values()),
        in_hand=None,
        delayed=None,
        dead=dead,
        consumers=found[queue][1],
        oldest=None,
        paused=paused,
    )


async def places(connection: Connection, queue: str) -> dict[str, tuple[int, int]]:
    """Where its events wait, with the ready ones and the consumers of each place: first the queue itself, then its
    shards, if they have keys, and where the urgent ones wait. Raises MissingQueue."""
    found = {queue: await topology.counts(connection, queue)}
    names = [queue]
    if await topology.may_use(connection, topology.members(queue)):
        names += topology.shards(queue)
    if await connection.counts(topology.urgent(queue)) is not None:
        names += [topology.urgent(name) for name in names]
    for name in names[1:]:
        if (numbers := await connection.counts(name)) is not None:
            found[name] = numbers
    return found


async def purge(connection: Connection, queue: str) -> int:
    """As ``Broker.purge``. Raises MissingQueue."""
    names = await places(connection, queue)
    async with await connection.channel() as channel:
        return sum([(await channel.call("queue_purge", queue=name)).message_count for name in names])


async def move_out(connection: Connection, queue: str, receive: MoveCallback) -> None:
    """As ``Broker.move_out``, for what is there when it starts."""

    async def take(
        due: Callable[[str, Message], int | None], dead: bool, page: list[tuple[str, Message]]
    ) -> list[SweepAction]:
        events = [(due(key, event), event) for key, event in page]
        for delay, group in groupby(events, lambda one: one[0]):
            if delay is not None:
                await asyncio.to_thread(receive, [event for _, event in group], delay, dead)
        return [SweepAction.KEEP if delay is None else SweepAction.DROP for delay, _ in events]

    for name in await places(connection, queue):
        await visit(connection, name, partial(take, lambda key, event: 0, False))
    for level in range(delays.RUNGS):  # first what is due soon, or it would be in the queue before its turn
        await visit(connection, delays.rung(level), partial(take, partial(due_in, queue, level), False))
    await visit(connection, delays.UNROUTABLE, partial(take, partial(due_in, queue, -1), False))
    await visit(connection, topology.dead(queue), partial(take, lambda key, event: 0, True))
