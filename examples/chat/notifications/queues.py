"""Both events wait before a handler gets them. Only then it looks who has not read the message yet."""

from dataclasses import dataclass

from postroom import Queue


@dataclass(frozen=True)
class Posted:
    """Somebody has posted a message."""

    message: int


@dataclass(frozen=True)
class Missed:
    """A user has missed messages of a channel, from this one on."""

    user: int
    channel: int
    message: int


push_unread = Queue("push_unread", Posted)
mail_unread = Queue("mail_unread", Missed)
