"""The events of one queue in the in-memory broker."""

from bisect import insort
from operator import attrgetter

from postroom.base.wire.message import Headers, Message

from .events import QueuedEvent
from .lines import StoredLines


class MemoryQueue:
    """The events of one queue: ``ready`` is sorted by place, ``delayed`` by due time, and ``dead`` by burial."""

    def __init__(self) -> None:
        self.ready: list[QueuedEvent] = []
        self.delayed: list[QueuedEvent] = []
        self.dead: list[Message] = []
        self.paused = False
        self.held_until = 0.0
        self.lines = StoredLines()

    def push(self, event: QueuedEvent) -> None:
        """Inserts an event among the ready ones, at its place."""
        insort(self.ready, event, key=attrgetter("place"))


def copy_message(message: Message, headers: Headers | None = None) -> Message:
    """Returns a copy of the message, with other headers if they are given."""
    if headers is None:
        headers = message.headers
    return Message(message.id, message.body, dict(headers), message.published)
