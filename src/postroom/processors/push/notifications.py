"""Sends and withdraws notifications.

A badge is ``aps.badge`` for Apple, ``notification_count`` for Android, which adds them up, and
``navigator.setAppBadge()`` in browsers. Data is beside ``aps``, in the message's ``data``, and in
``notification.data.data``. It holds strings, and up to 2,000 bytes as JSON. The keys that Postroom and the services
use, such as ``url``, ``aps`` and ``from``, are refused.
"""

import hashlib
import json
import re
import secrets
import time
from collections.abc import Iterable
from dataclasses import asdict, replace
from typing import Any

from django.conf import settings
from django.utils.http import urlsafe_base64_encode

from postroom import queue_json_publish_many
from postroom.processors.mailings import is_mailing

from .devices import recipient_id
from .queues import MAX_SINGLE_USERS, Notification, Push, pushes

__all__ = ["Notification", "push", "withdraw"]

# Lengths are in characters.
MAX_TITLE_LENGTH = 100
MAX_BODY_LENGTH = 500
MAX_TAG_LENGTH = 100
MAX_URL_BYTES = 1000
MAX_DATA_BYTES = 2000
MAX_BADGE = 2**31 - 1
MAX_NOTIFICATION_BYTES = 3900
"""The size of a notification as JSON. The rest of the services' 4096 bytes is for their envelopes and encryption."""

RESERVED_DATA_KEYS = re.compile(r"|url|withdraw|aps|from|notification|message_type|collapse_key|(google|gcm).*")
"""The keys that Postroom, Apple or Google use themselves, and the empty key."""

MAX_USERS_PER_EVENT = 1000


def push(users: Any, notification: Notification) -> None:
    """Sends the notification to all devices of one user or several. Users can be given by their ids.

    The title is truncated to 100 characters and the body to 500. If the setting PUSH_HIDE_CONTENT is a text, such as
    "New message", devices show only that text. Inside a transaction, the notification is sent only if it commits.
    The body is truncated further if the data needs its room.

    Raises ValueError if a user is None or anonymous, if the URL, the tag or the data is too long, or if the badge or
    the data is invalid, and what ``queue_json_publish`` raises."""
    _check_badge_and_data(notification)
    if len(notification.url.encode()) > MAX_URL_BYTES or len(notification.tag) > MAX_TAG_LENGTH:
        raise ValueError(f"url can have {MAX_URL_BYTES} bytes, and tag {MAX_TAG_LENGTH} characters")
    placeholder = getattr(settings, "PUSH_HIDE_CONTENT", None)
    title, body = (str(placeholder), "") if placeholder else (notification.title, notification.body)
    tag = notification.tag or secrets.token_urlsafe(12)
    truncated = replace(
        notification, title=_truncate(title, MAX_TITLE_LENGTH), body=_truncate(body, MAX_BODY_LENGTH), tag=tag
    )
    _publish(users, _notification_id(tag), _fit(truncated), has_tag=bool(notification.tag))


def withdraw(users: Any, tag: str) -> None:
    """Withdraws the notification with this tag from the users' devices, for example because it was read elsewhere.

    Copies that still wait in Postroom are not sent, but one that a push service holds for an offline device still
    arrives. Apps are asked to remove it. Browsers are not, because they must display every push. There only an open
    page can remove it: see ``close`` in ``push.js``."""
    _publish(users, _notification_id(tag), None)


def _check_badge_and_data(notification: Notification) -> None:
    badge = notification.badge
    if badge is not None and (type(badge) is not int or not 0 <= badge <= MAX_BADGE):
        raise ValueError(f"badge must be None or an integer from 0 to {MAX_BADGE}, not {badge!r}")
    if not isinstance(notification.data, dict):
        raise ValueError(f"data must be a dict of strings, not {type(notification.data).__name__}")
    for key, value in notification.data.items():
        if not all(isinstance(text, str) for text in (key, value)):
            raise ValueError(f"the keys and values of data must be strings: convert the entry {key!r}")
        if RESERVED_DATA_KEYS.fullmatch(key):
            raise ValueError(f"the key {key!r} of data is reserved: choose another name")
    if (size := _json_size(notification.data)) > MAX_DATA_BYTES:
        raise ValueError(f"data has {size} bytes as JSON, but can have {MAX_DATA_BYTES}: send an id instead")


def _fit(notification: Notification) -> Notification:
    """Truncates the body until every push service accepts the size. Raises ValueError if the data leaves no room."""
    while (excess := _json_size(asdict(notification)) - MAX_NOTIFICATION_BYTES) > 0 and len(notification.body) > 1:
        length = len(notification.body) - max(1, excess // 4)  # a character has up to four bytes
        notification = replace(notification, body=_truncate(notification.body, max(1, length)))
    if excess > 0 and notification.data:
        raise ValueError(f"the notification is {excess} bytes too large: shorten its url, tag or data")
    return notification


def _json_size(value: object) -> int:
    return len(json.dumps(value, ensure_ascii=False).encode())


def _publish(users: Any, identity: str, notification: Notification | None, has_tag: bool = True) -> None:
    """Publishes the notification, or its withdrawal if it is None, for one user or several, in groups of
    ``MAX_USERS_PER_EVENT``."""
    # ``request.user`` is a lazy object, which passes for an Iterable.
    several = isinstance(users, Iterable) and not isinstance(users, str) and not hasattr(users, "pk")
    names = [recipient_id(user) for user in (users if several else [users])]
    groups = [names[start : start + MAX_USERS_PER_EVENT] for start in range(0, len(names), MAX_USERS_PER_EVENT)]
    is_bulk = len(names) > MAX_SINGLE_USERS
    events = [Push(group, identity, notification, has_tag, sent=time.time(), is_bulk=is_bulk) for group in groups]
    is_single = not is_bulk and not is_mailing("push", 1)
    queue_json_publish_many(pushes, events, urgent=is_single)


def _notification_id(tag: str) -> str:
    """Returns a 32-character hash of the tag, which is the most that the Topic header allows (RFC 8030)."""
    return urlsafe_base64_encode(hashlib.sha256(tag.encode()).digest())[:32]


def _truncate(text: str, max_length: int) -> str:
    """Replaces control characters other than newlines with spaces, and truncates the text with an ellipsis."""
    text = re.sub(r"[\x00-\x09\x0b-\x1f\x7f]", " ", text)  # each would take six bytes in JSON
    return text if len(text) <= max_length else text[: max_length - 1] + "…"
