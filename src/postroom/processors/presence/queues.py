"""The queue to which live servers report connected users."""

from dataclasses import dataclass, field

from postroom import Queue


@dataclass
class Changes:
    """A report from the live server ``server``.

    ``came`` lists users with a connected browser. They are reported again every two minutes, so a lost report does no
    lasting harm. ``left`` lists users whose last browser disconnected some seconds ago. ``stopped`` marks the
    server's last report."""

    server: str
    came: list[str] = field(default_factory=list)
    left: list[str] = field(default_factory=list)
    stopped: bool = False


presence = Queue("presence", Changes, order_by="server", max_attempts=4)
