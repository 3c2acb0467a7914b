"""Deciding about a queue's dead letters, one after the other, and adding those of another broker."""

from collections.abc import Callable, Sequence

from postroom.brokers.base import SweepAction
from postroom.errors import BrokerError
from postroom.wire import headers as h
from postroom.wire.message import Message

from . import topology
from .amqp.connection import Connection
from .browse import Taken, confirmed, turn, visit
from .confirms import ConfirmChannel


async def sweep(
    connection: Connection, queue: str, judge: Callable[[Message], SweepAction]
) -> dict[SweepAction, int]:
    """As ``Broker.sweep_dead``. Letters that die meanwhile are not looked at. Only one program can look at a time, so
    this waits up to ``TURN`` seconds for another one."""
    await topology.declare_exchanges(connection)
    await topology.declare_queue(connection, queue)
    await turn(connection, queue)
    letters = topology.dead(queue)
    confirms = await ConfirmChannel.on(connection)
    fates = dict.fromkeys(SweepAction, 0)
    urgent: dict[str, bool] = {}  # by place: whether its urgent events have a queue

    async def nobody_else(myself: int) -> None:
        """``turn`` cannot keep all away, and RabbitMQ does not enforce exclusive consumers on quorum queues."""
        _, consumers = await connection.counts(letters) or (0, 0)
        if consumers > myself:
            raise Taken(queue)

    async def decide(page: list[tuple[str, Message]]) -> list[SweepAction]:
        if not any(fates.values()):
            await nobody_else(1)
        decided = [judge(letter) for _, letter in page]
        for fate in (SweepAction.KEEP, SweepAction.DROP):
            fates[fate] += decided.count(fate)
        return decided

    async def requeue(_: str, letter: Message) -> None:
        place = topology.place(queue, letter.headers)
        if h.urgent(letter.headers):
            if place not in urgent:
                urgent[place] = await topology.declare_urgent(connection, place)
            place = topology.urgent(place) if urgent[place] else place
        await confirms.republish(letter, h.revived(letter.headers), topology.EXCHANGE, place)
        fates[SweepAction.REQUEUE] += 1

    try:
        await nobody_else(0)
        await visit(connection, letters, decide, requeue)
    except Taken:
        raise
    except BrokerError as error:
        raise BrokerError(
            f"the sweep of the dead letters of {queue!r} stopped: {error}."
            f" {fates[SweepAction.REQUEUE]} were requeued and {fates[SweepAction.DROP]} dropped; the others stay"
        ) from error
    return fates


async def add_dead(connection: Connection, queue: str, letters: Sequence[Message]) -> None:
    """As ``Broker.add_dead``."""
    await topology.declare_exchanges(connection)
    await topology.declare_queue(connection, queue)
    confirms = await ConfirmChannel.on(connection)
    try:
        await confirmed(
            [confirms.republish(each, each.headers, topology.EXCHANGE, topology.dead(queue)) for each in letters]
        )
    except BrokerError as error:
        raise BrokerError(f"not all dead letters of {queue!r} were moved: {error}; run it again") from error
