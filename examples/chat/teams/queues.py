"""What people write in the browser waits here for its handler."""

from dataclasses import dataclass

from postroom import Queue


@dataclass(frozen=True)
class Written:
    """A message for a channel."""

    channel: int
    text: str


message_sender = Queue("message_sender", Written)
