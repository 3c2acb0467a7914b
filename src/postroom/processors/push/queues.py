"""The queues of push notifications, and their payloads."""

from dataclasses import dataclass

from postroom import Queue


@dataclass(frozen=True)
class Notification:
    """What a device displays. ``url`` is opened on a click, and is a path or a full URL of your own site.

    A later notification with the same ``tag`` replaces this one on the device. One without a tag is never
    replaced."""

    title: str
    body: str = ""
    url: str = ""
    tag: str = ""


@dataclass(frozen=True)
class Push:
    """A notification for all devices of these users. A device displays only one notification per ``id``. If
    ``notification`` is None, the notification with this id is withdrawn."""

    users: list[str]
    id: str
    notification: Notification | None


@dataclass(frozen=True)
class DevicePush:
    """A ``Push`` for one device. ``device`` is the primary key of a ``Device``, and nothing is sent if that no longer
    belongs to ``user``. ``sent`` is when the application sent it, in seconds since the epoch."""

    device: int
    user: str
    id: str
    sent: float
    notification: Notification | None


pushes = Queue("push", Push)
device_pushes = Queue("push_devices", DevicePush, max_attempts=60, backoff=10)  # retries for about a day
