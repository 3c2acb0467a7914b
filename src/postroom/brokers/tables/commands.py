"""What a session's loop asks of the session's thread, and the queue in between."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from typing import Protocol

from msgspec import Struct

from postroom.brokers.base import Refused
from postroom.wire.message import Headers
from postroom.wire.reply import Reply

from .sleeper import Sleeper

ACKS_TOGETHER = 0.005
"""Seconds that a command which is not urgent may wait for others."""


class Turn(Protocol):
    """What a command can do with the events that the session holds. ``tag`` is a delivery's.

    Each method returns a result for the broker's thread: whether the event was this session's. It may be known only
    when the turn has ended."""

    def acknowledge(self, tags: dict[str, list[int]]) -> object:
        """These events, by queue, are done."""

    def give_back(self, tags: dict[str, list[int]]) -> object:
        """These events, by queue, were not started: they go back to where they were, and nothing is counted."""

    def replace(self, queue: str, tag: int, headers: Headers, delay: float) -> object:
        """Replaces an event by a copy with these headers, due in ``delay`` seconds."""

    def bury(self, queue: str, tag: int, headers: Headers) -> object:
        """Moves an event to the dead letters, with these headers."""

    def note(self, tag: int, headers: Headers) -> object:
        """Writes these headers onto an event, which stays in hand."""

    def reply(self, caller: str, identity: str, expires: float, reply: Reply) -> object:
        """Puts a reply where the caller of a request looks for it, until ``expires``, in seconds since the epoch."""

    def subscribe(self, queue: str, prefetch: int, ordered: bool, limited: bool, beyond: int) -> object:
        """Claims events of the queue, up to ``prefetch``; 0 ends the subscription. As ``Session.subscribe``."""


class Command(Struct):
    """What the session's loop asks of the session's thread.

    ``act`` is called in a turn, and again in another one if that fails. ``answer`` gets whether it succeeded, or
    why the database has refused it.
    ``epoch``: that of the deliveries it is about, which void it when they are lost; None: it is about none.
    ``durable``: it has to be on disk before anything else happens.
    """

    act: Callable[[Turn], object]
    epoch: int | None = None
    answer: "asyncio.Future[bool | Refused] | None" = None
    durable: bool = True


class CommandQueue(Sleeper):
    """The loop puts, the thread takes. Commands that are not urgent wake the thread once, not once each."""

    def __init__(self) -> None:
        super().__init__()
        self._commands: deque[Command] = deque()
        self._since = math.inf
        self._urgent = self._woken = False

    def put(self, command: Command, urgent: bool) -> None:
        """From the loop."""
        self._commands.append(command)
        if (urgent and not self._urgent) or not self._woken:
            self._urgent = self._urgent or urgent
            self._woken = True
            self.interrupt()

    def __bool__(self) -> bool:
        return bool(self._urgent or self._commands)

    def due(self) -> float:
        """When the commands are to be carried out, by ``time.monotonic``."""
        if self._urgent:
            return 0.0
        if self._commands:
            self._since = min(self._since, time.monotonic())
            return self._since + ACKS_TOGETHER
        return math.inf

    def take(self) -> list[Command]:
        """All commands. What is put from now on wakes the thread again."""
        self._urgent = self._woken = False
        self._since = math.inf
        taken = []
        while self._commands:
            taken.append(self._commands.popleft())
        return taken

    def sleep(self, seconds: float, descriptor: int | None) -> bool:
        """Until there is a command too."""
        readable = super().sleep(seconds, descriptor)
        if not self._commands:  # it was woken for commands taken before; those that follow must wake it again
            self._woken = False
        return readable
