"""Moves shards with a limit or a rate from a session whose slots are busy to one that has room.

The busy session asks the others for their ``Room``, and sends a ``Transfer`` to the one with the most. That one adds
the shards to its share, and subscribes as their standby. The busy session then gives them up: see ``offers``.
"""

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct

from . import absences, topology
from .amqp.connection import AMQPConnection
from .browse import QueueBrowser

ANSWER_TIMEOUT: Final = 1.0  # seconds


class RoomQuestion(Struct, tag=True):
    """Asks the sessions that share this queue's shards for their ``Room``."""

    queue: str


class Room(Struct):
    """How many more events of a queue the session with the share ``share_id`` could start now."""

    share_id: str
    slots: int


class Transfer(Struct, tag=True):
    queue: str
    share_id: str
    shards: list[str]


async def find_room(connection: AMQPConnection, queue: str, session_count: int) -> Room | None:
    """Returns the most room that any of a queue's sessions has. Raises BrokerError."""
    answers = await _ask(connection, RoomQuestion(queue), session_count)
    rooms = [msgspec.json.decode(answer, type=Room) for answer in answers]
    return max(rooms, key=lambda room: room.slots, default=None)


def choose_shards(startable: Mapping[str, int], running: Mapping[str, int], busy_slots: int, room: int) -> list[str]:
    """Returns the shards to move to a session with ``room``, given the numbers of their events that wait only for a
    slot, and that run. This session has ``busy_slots`` for all its queues.

    A move interrupts a shard for some seconds, so it must gain a slot. A shard that has all of a session's slots to
    itself stays, because the other session may overestimate its room, and the shard would then move to and fro."""
    chosen = []
    for shard in sorted(startable, key=lambda shard: running.get(shard, 0)):
        slots = running.get(shard, 0)
        if slots < min(room, busy_slots):
            chosen.append(shard)
            room -= slots + startable[shard]
            busy_slots -= slots
    return chosen


async def send(connection: AMQPConnection, transfer: Transfer) -> bool:
    """Returns whether the other session has accepted the shards. Raises BrokerError."""
    return bool(await _ask(connection, transfer, 1))


async def _ask(connection: AMQPConnection, question: RoomQuestion | Transfer, answer_count: int) -> list[bytes]:
    """Sends the question to all sessions, and returns as soon as it has so many answers."""
    bodies: list[bytes] = []
    if connection.blocked:
        return bodies
    deadline = connection.loop.time() + ANSWER_TIMEOUT
    answers = await QueueBrowser.on(connection, topology.REPLIES, 0, no_ack=True)
    try:
        body = msgspec.json.encode(question)
        answers.channel.publish(topology.CONTROL, absences.ROUTING_KEY, body, reply_to=topology.REPLIES)
        while len(bodies) < answer_count and (page := await answers.page(timeout=deadline - connection.loop.time())):
            bodies += [body for _, _, body, *_ in page]
    finally:
        answers.channel.abandon("its question is answered")  # During an alarm, RabbitMQ would not confirm the close.
    return bodies
