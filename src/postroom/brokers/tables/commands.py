"""The commands that a session's loop sends to the session's thread, and the queue that carries them."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from typing import Protocol

from msgspec import Struct

from postroom.base.wire.message import Headers
from postroom.base.wire.reply import Reply
from postroom.brokers.interface.publishing import ValueRefused
from postroom.brokers.session import KeyDemand

from .sleeper import Sleeper

BATCH_DELAY = 0.005
"""Seconds for which a non-urgent command may wait, so that it is batched with others."""


class Turn(Protocol):
    """One batch of a session's database work, on which commands act. ``tag`` is the tag of a delivery.

    Each method's result tells the broker's thread whether the session still held the event. The result may be
    available only after the turn has ended."""

    def acknowledge(self, tags: dict[str, list[int]]) -> object:
        """Deletes these finished events, which are grouped by queue."""

    def give_back(self, tags: dict[str, list[int]]) -> object:
        """Returns these unstarted events to their places in their queues, without counting a return."""

    def replace(self, queue: str, tag: int, headers: Headers, delay: float) -> object:
        """Replaces an event by a copy with these headers, due in ``delay`` seconds."""

    def retry_in_place(self, queue: str, tag: int, headers: Headers, delay: float) -> object:
        """Changes an event's headers, and returns it to the front of its line, which waits for ``delay`` seconds."""

    def bury(self, queue: str, tag: int, headers: Headers) -> object:
        """Moves an event to the dead letters, with these headers."""

    def note(self, tags: list[int], headers: Headers) -> object:
        """Changes the headers of events that the session keeps holding."""

    def hold(self, queue: str, line: str, seconds: float) -> object:
        """Closes one of the queue's lines for ``seconds``, or the whole queue if ``line`` is empty."""

    def reply(self, caller: str, identity: str, expires: float, reply: Reply) -> object:
        """Stores a reply for the caller of a request until ``expires``, in seconds since the epoch."""

    def subscribe(self, queue: str, prefetch: int, keys: KeyDemand | None, beyond: int) -> object:
        """Starts or changes the subscription to a queue, with the arguments of ``Session.subscribe``. A ``prefetch``
        of 0 ends it."""


class SessionCommand(Struct):
    """A request from the session's loop to the session's thread.

    ``act`` is called in a turn, and again in the next if that turn fails. ``answer`` gets whether it succeeded, or
    the database's refusal. ``generation`` is that of the deliveries concerned, if any: the command is dropped once
    they are lost. A ``durable`` command must be on disk before anything else happens."""

    act: Callable[[Turn], object]
    generation: int | None = None
    answer: asyncio.Future[bool | ValueRefused] | None = None
    durable: bool = True


class CommandQueue(Sleeper):
    """Carries commands from the loop to the thread. A run of non-urgent commands wakes the thread only once."""

    def __init__(self) -> None:
        super().__init__()
        self._commands: deque[SessionCommand] = deque()
        self._since = math.inf
        self._urgent = self._woken = False

    def put(self, command: SessionCommand, *, urgent: bool = True) -> None:
        """Adds a command, and wakes the thread if necessary. Unless ``urgent``, the command may wait ``BATCH_DELAY``
        for others. Called on the loop."""
        self._commands.append(command)
        if (urgent and not self._urgent) or not self._woken:
            self._urgent = self._urgent or urgent
            self._woken = True
            self.interrupt()

    def __bool__(self) -> bool:
        return bool(self._urgent or self._commands)

    def due(self) -> float:
        """Returns when the queued commands must be executed, by ``time.monotonic``."""
        if self._urgent:
            return 0.0
        if self._commands:
            self._since = min(self._since, time.monotonic())
            return self._since + BATCH_DELAY
        return math.inf

    def take(self) -> list[SessionCommand]:
        """Removes and returns all commands. The next ``put`` wakes the thread again."""
        self._urgent = self._woken = False
        self._since = math.inf
        taken = []
        while self._commands:
            taken.append(self._commands.popleft())
        return taken

    def sleep(self, seconds: float, descriptor: int | None) -> bool:
        """Sleeps for ``seconds``, or until a new command arrives or ``descriptor`` is readable. Returns whether the
        descriptor is readable."""
        readable = super().sleep(seconds, descriptor)
        if not self._commands:  # it was woken for commands taken before; those that follow must wake it again
            self._woken = False
        return readable
