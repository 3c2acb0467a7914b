"""Sweeps a queue's dead letters, and imports dead letters from another broker."""

from collections.abc import Callable, Sequence

from postroom.brokers.base import SweepAction
from postroom.errors import BrokerError
from postroom.wire import headers as h
from postroom.wire.message import Message

from . import topology
from .amqp.connection import Connection
from .browse import QueueLocked, confirmed, lock, visit
from .confirms import ConfirmChannel


async def sweep(
    connection: Connection, queue: str, judge: Callable[[Message], SweepAction]
) -> dict[SweepAction, int]:
    """Implements ``Broker.sweep_dead``. Skips dead letters that arrive during the sweep. Only one program can sweep a
    queue at a time, so this waits up to ``LOCK_TIMEOUT`` for another sweep to end."""
    await topology.declare_exchanges(connection)
    await topology.declare_queue(connection, queue)
    await lock(connection, queue)
    letters = topology.dead(queue)
    confirms = await ConfirmChannel.on(connection)
    actions = dict.fromkeys(SweepAction, 0)
    urgent: dict[str, bool] = {}  # by queue or shard: whether it has an urgent queue

    async def check_exclusive(own: int) -> None:
        """Raises QueueLocked if another program consumes the dead letters. Not every account can take the lock, and
        RabbitMQ does not enforce exclusive consumers on quorum queues."""
        _, consumers = await connection.counts(letters) or (0, 0)
        if consumers > own:
            raise QueueLocked(queue)

    async def decide(page: list[tuple[str, Message]]) -> list[SweepAction]:
        if not any(actions.values()):
            await check_exclusive(1)
        decided = [judge(letter) for _, letter in page]
        for action in (SweepAction.KEEP, SweepAction.DROP):
            actions[action] += decided.count(action)
        return decided

    async def requeue(_: str, letter: Message) -> None:
        target = topology.target(queue, letter.headers)
        if h.urgent(letter.headers):
            if target not in urgent:
                urgent[target] = await topology.declare_urgent(connection, target)
            target = topology.urgent(target) if urgent[target] else target
        await confirms.republish(letter, h.revived(letter.headers), topology.EXCHANGE, target)
        actions[SweepAction.REQUEUE] += 1

    try:
        await check_exclusive(0)
        await visit(connection, letters, decide, requeue)
    except QueueLocked:
        raise
    except BrokerError as error:
        raise BrokerError(
            f"the sweep of the dead letters of {queue!r} stopped: {error}."
            f" {actions[SweepAction.REQUEUE]} were requeued and {actions[SweepAction.DROP]} dropped; the others stay"
        ) from error
    return actions


async def add_dead(connection: Connection, queue: str, letters: Sequence[Message]) -> None:
    await topology.declare_exchanges(connection)
    await topology.declare_queue(connection, queue)
    confirms = await ConfirmChannel.on(connection)
    try:
        await confirmed(
            [confirms.republish(each, each.headers, topology.EXCHANGE, topology.dead(queue)) for each in letters]
        )
    except BrokerError as error:
        raise BrokerError(f"not all dead letters of {queue!r} were moved: {error}; run it again") from error
