"""The queues of push notifications, and their payloads."""

from dataclasses import dataclass, field

from postroom import Queue

MAX_SINGLE_USERS = 20
"""A push to more users is an announcement."""


@dataclass(frozen=True)
class Notification:
    """What a device displays. ``url`` is opened on a click, and is a path or a full URL of your own site.

    A later notification with the same ``tag`` replaces this one on the device. One without a tag is never
    replaced.

    ``badge`` is the number on the app's icon, which None leaves as it is. ``data`` is passed to the app, and is not
    displayed."""

    title: str
    body: str = ""
    url: str = ""
    tag: str = ""
    badge: int | None = None
    data: dict[str, str] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class Push:
    """A notification for all devices of these users. A device displays only one notification per ``id``. If
    ``notification`` is None, the notification with this id is withdrawn.

    ``has_tag`` is false if the id is random, so that nothing can replace the notification. ``sent`` orders those of
    one tag, independently of how precisely the broker keeps times. Events of earlier releases have neither.

    ``is_bulk`` says that it is part of an announcement, however few users it has."""

    users: list[str]
    id: str
    notification: Notification | None
    has_tag: bool = field(default=True, compare=False)
    sent: float | None = field(default=None, compare=False)
    is_bulk: bool = field(default=False, compare=False)


@dataclass(frozen=True)
class DevicePush:
    """A ``Push`` for one device. ``device`` is the primary key of a ``Device``, and nothing is sent if that no longer
    belongs to ``user``. ``sent`` is when the application sent it, in seconds since the epoch. ``refusal`` is the
    reason if the service has already refused it for good, so that the event only becomes a dead letter."""

    device: int
    user: str
    id: str
    sent: float
    notification: Notification | None
    has_tag: bool = True
    refusal: str = field(default="", compare=False)


pushes = Queue("push", Push)
device_pushes = Queue("push_devices", DevicePush, max_attempts=60, backoff=10)  # retries for about a day
