"""Sweeps a queue's dead letters, and imports dead letters from another broker."""

import time
from collections.abc import Callable, Sequence
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.errors import BrokerError

from . import due_times, messages, readers, topology
from .amqp.connection import AMQPConnection, NotPermitted
from .browse import BrowsedEvent, confirmed, lock
from .confirms import ConfirmChannel
from .rotation import CarefulReader, rotate

REASONS: Final = {
    "delivery_limit": "RabbitMQ dead-lettered it: it was delivered more often than a policy's delivery-limit allows",
    "expired": "RabbitMQ dead-lettered it: it waited for longer than a policy's message-ttl or its expiration allows",
    "maxlen": "RabbitMQ dead-lettered it: a policy's max-length or max-length-bytes left no room in its queue",
}


async def sweep(
    connection: AMQPConnection, reader: CarefulReader, queue: str, judge: Callable[[Message], SweepAction]
) -> dict[SweepAction, int]:
    """Keeps, requeues or drops each dead letter as ``judge`` decides, and returns the number for each action. Skips
    letters that arrive meanwhile. Only one program can sweep a queue at a time, so this waits for another sweep to
    end."""
    await topology.declare_exchanges(connection)
    await topology.declare_queue(connection, queue)
    await lock(connection, topology.dead(queue))
    confirms = await ConfirmChannel.on(connection)
    action_counts = dict.fromkeys(SweepAction, 0)
    has_urgent_queue: dict[str, bool] = {}  # by queue or shard: whether it has an urgent queue

    async def decide(page: list[BrowsedEvent]) -> list[SweepAction]:
        actions = [judge(with_reason(letter)) for letter in page]
        for action in (SweepAction.KEEP, SweepAction.DROP):
            action_counts[action] += actions.count(action)
        requeued = [letter for letter, action in zip(page, actions, strict=True) if action is SweepAction.REQUEUE]
        if any(topology.target(queue, letter.message.headers) != queue for letter in requeued):
            await topology.ensure_shards(connection, queue)  # The letters may have been moved from another broker.
        return actions

    async def requeue(event: BrowsedEvent) -> None:
        letter = event.message
        target = topology.target(queue, letter.headers)
        if h.urgent(letter.headers):
            if target not in has_urgent_queue:
                has_urgent_queue[target] = await topology.declare_urgent(connection, target)
            if has_urgent_queue[target]:
                target = topology.urgent(target)
        await confirms.republish(letter, h.for_requeue(letter.headers), topology.EXCHANGE, target)
        action_counts[SweepAction.REQUEUE] += 1

    try:
        await reader.visit(connection, topology.dead(queue), decide, requeue)
    except readers.QueueLocked:
        raise
    except BrokerError as error:
        if isinstance(error, NotPermitted) and "access to queue" in str(error):
            raise BrokerError(
                f"this account may not read the RabbitMQ queue {topology.dead(queue)!r} ({error}): "
                "give it the permission to read that queue"
            ) from error
        raise BrokerError(
            f"the sweep of the dead letters of {queue!r} stopped: {error}."
            f" {action_counts[SweepAction.REQUEUE]} were requeued"
            f" and {action_counts[SweepAction.DROP]} dropped; the others stay"
        ) from error
    return action_counts


def with_reason(letter: BrowsedEvent) -> Message:
    """Returns a dead letter, to which it adds the reason if RabbitMQ itself has dead-lettered it."""
    headers = letter.message.headers
    if h.REASON not in headers:
        reasons = messages.death_reasons(letter.properties)
        if reasons and reasons[0] in REASONS:
            headers[h.REASON] = REASONS[reasons[0]]
    return letter.message


async def put_back(
    connection: AMQPConnection, reader: CarefulReader, name: str, events: list[BrowsedEvent]
) -> list[BrowsedEvent]:
    """Moves the ``events`` that a delivery limit has dead-lettered back to the RabbitMQ queue ``name``, unchanged.
    Returns the events that were not moved, which is all of them if no copies can be published."""
    queue = topology.queue_of(name)
    if await reader.obstacle(topology.dead(queue)):
        return events
    await lock(connection, topology.dead(queue))
    confirms = await ConfirmChannel.on(connection)
    unmatched = {event.tag: event for event in events}
    originals: dict[tuple[int, str], BrowsedEvent] = {}  # by the delivery tag and id of the dead letter
    tags: dict[object, list[int]] = {}  # the delivery tags of the unmatched events, by ``_identity``
    for event in events:
        tags.setdefault(_identity(event), []).append(event.tag)

    async def decide(page: list[BrowsedEvent]) -> list[SweepAction]:
        for letter in page:
            if tags.get(_identity(letter)) and messages.death_reasons(letter.properties)[:1] == ["delivery_limit"]:
                original_tag = tags[_identity(letter)].pop(0)
                originals[letter.tag, letter.message.id] = unmatched.pop(original_tag)
        return [
            SweepAction.REQUEUE if (dead.tag, dead.message.id) in originals else SweepAction.KEEP for dead in page
        ]

    async def publish(letter: BrowsedEvent) -> None:
        event = originals[letter.tag, letter.message.id]
        await due_times.put_back(confirms, event.message, name, event.early)

    await rotate(connection, topology.dead(queue), decide, publish)
    return list(unmatched.values())


def _identity(event: BrowsedEvent) -> object:
    """Returns a key that an event shares with its dead letter. A generated id differs at each delivery."""
    return (event.message.id if event.decoded.named else ""), event.message.body


async def purge(connection: AMQPConnection, queue: str) -> int:
    """Deletes the queue's dead letters, and returns their number. Waits for other readers first, because a purge
    spares the letters that they hold. Raises MissingQueue or QueueLocked."""
    dead = topology.dead(queue)
    await topology.counts(connection, dead)
    await lock(connection, dead)
    await readers.wait_for_turn(connection, dead, time.monotonic() + readers.TIMEOUT)
    return int((await connection.call("queue_purge", queue=dead)).message_count)


async def add_dead(connection: AMQPConnection, queue: str, letters: Sequence[Message]) -> None:
    await topology.declare_exchanges(connection)
    await topology.declare_queue(connection, queue)
    confirms = await ConfirmChannel.on(connection)
    try:
        await confirmed(
            [
                confirms.republish(letter, letter.headers, topology.EXCHANGE, topology.dead(queue))
                for letter in letters
            ]
        )
    except BrokerError as error:
        raise BrokerError(f"not all dead letters of {queue!r} were moved: {error}; run it again") from error
