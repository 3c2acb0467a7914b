"""Lanes: where the events of a queue wait.

An event without a key waits in the lane that has the queue's name. One with a key, of ``order_by`` or of a limit,
waits in one of 16 shards, ``QUEUE#0`` to ``QUEUE#15``: all events of a key in the same one. ``lines.py`` reads
all shards in turn, so that a burst of one key delays few others.

Beside each of these lanes is one for urgent events: ``QUEUE#!``, and ``QUEUE#0!`` to ``QUEUE#15!``.
"""

import random
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.base.wire.stream import is_stream

SHARDS: Final = 16

URGENT: Final = "!"

SUFFIXES: Final = (*map(str, range(SHARDS)), URGENT, *(f"{shard}{URGENT}" for shard in range(SHARDS)))
"""The parts of lane names that follow the ``#``."""

LINES: Final = "#lines"
"""Follows a queue's name in the subscriptions, claims and notifications that concern its lines. It names no lane."""

QUESTION: Final = "#question"
"""Begins the notification for the session, whose id follows, that a question waits for."""
SUBSCRIBERS: Final = "#subscribers"
"""Begins the notification that sessions have joined or left the queue whose name follows, or else many queues."""

# An ``event_number`` has room for this many lanes, of which a queue uses those in ``_INDEXES``.
_LANES_IN_NUMBER: Final = 64
_INDEXES: Final = {suffix: index for index, suffix in enumerate(("", *SUFFIXES))}


def lane_of(queue: str, headers: Headers) -> str:
    """Returns the lane for a new event with these headers."""
    if h.are_usual(headers):
        return queue
    shard = h.shard(headers, SHARDS)
    lane = queue if shard is None else f"{queue}#{shard}"
    return beside(lane) if h.urgent(headers) else lane


def beside(lane: str) -> str:
    """Returns a lane's counterpart: the urgent lane for an ordinary one, and vice versa."""
    if lane.endswith(URGENT):
        return lane.removesuffix(URGENT).removesuffix("#")
    return f"{lane}{URGENT}" if "#" in lane else f"{lane}#{URGENT}"


def lanes(queue: str) -> list[str]:
    """Returns all lanes of a queue, beginning with the one that has the queue's name."""
    return [queue, *(f"{queue}#{suffix}" for suffix in SUFFIXES)]


def event_number(lane: str, seq: int) -> int:
    """Returns one number for an event's lane and ``seq``, by which the queue's lines know it."""
    return seq * _LANES_IN_NUMBER + _INDEXES[lane.partition("#")[2]]


def split_number(queue: str, number: int) -> tuple[str, int]:
    """Returns the lane and the ``seq`` of an ``event_number``."""
    seq, index = divmod(number, _LANES_IN_NUMBER)
    lane = f"{queue}#{SUFFIXES[index - 1]}" if index else queue
    return lane, seq


def queue_of(lane: str) -> str:
    return lane.partition("#")[0]


def notification(lane: str, events: int) -> str:
    """Returns the payload that announces new events in a lane or a stream. It addresses only as many sessions as
    there are events, beginning at a random rank. Waking all would cost fifty claims for one event if fifty sessions
    share the lane."""
    return lane if is_stream(lane) else f"{lane} {events} {random.randrange(1 << 20)}"


def is_called(called: str, rank: int, sessions: int) -> bool:
    """Returns whether a notification addresses the session with this ``rank`` among the ``sessions`` that share the
    lane. ``called`` is the part of the payload after the lane; if it is malformed, every session is addressed."""
    try:
        events, start = map(int, called.split())
    except ValueError:  # any client can send a NOTIFY
        return True
    return (rank - start) % sessions < events
