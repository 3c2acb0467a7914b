"""Sends and withdraws notifications."""

import hashlib
import re
import secrets
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from django.conf import settings
from django.utils.http import urlsafe_base64_encode

from postroom import queue_json_publish_many
from postroom.processors.users import id_of

from .queues import Notification, Push, pushes

__all__ = ["Notification", "push", "withdraw"]

# Lengths are in characters. Even at four bytes each, the total fits into the 4 KB that all push services allow.
MAX_TITLE_LENGTH = 100
MAX_BODY_LENGTH = 500
MAX_TAG_LENGTH = 100
MAX_URL_BYTES = 1000

MAX_USERS_PER_EVENT = 1000


def push(users: Any, notification: Notification) -> None:
    """Sends the notification to all devices of one user or several. Users can be given by their ids.

    The title is truncated to 100 characters and the body to 500. If the setting PUSH_HIDE_CONTENT is a text, such as
    "New message", devices show only that text. Inside a transaction, the notification is sent only if it commits.
    Raises ValueError if the URL or the tag is too long, and what ``queue_json_publish`` raises."""
    if len(notification.url.encode()) > MAX_URL_BYTES or len(notification.tag) > MAX_TAG_LENGTH:
        raise ValueError(f"url can have {MAX_URL_BYTES} bytes, and tag {MAX_TAG_LENGTH} characters")
    hidden = getattr(settings, "PUSH_HIDE_CONTENT", None)
    title, body = (str(hidden), "") if hidden else (notification.title, notification.body)
    tag = notification.tag or secrets.token_urlsafe(12)
    shown = replace(
        notification, title=_truncate(title, MAX_TITLE_LENGTH), body=_truncate(body, MAX_BODY_LENGTH), tag=tag
    )
    _publish(users, _notification_id(tag), shown)


def withdraw(users: Any, tag: str) -> None:
    """Withdraws the notification with this tag from the users' devices, for example because it was read elsewhere.

    Devices that have not received it yet will not get it, and apps are told to remove it. Browsers are not told,
    because they must display every push. There only an open page can remove it: see ``close`` in ``push.js``."""
    _publish(users, _notification_id(tag), None)


def _publish(users: Any, identity: str, notification: Notification | None) -> None:
    """Publishes the notification, or its withdrawal if it is None, for one user or several, in groups of
    ``MAX_USERS_PER_EVENT``."""
    # ``request.user`` is a lazy object, which passes for an Iterable.
    several = isinstance(users, Iterable) and not isinstance(users, str) and not hasattr(users, "pk")
    names = [id_of(user) for user in (users if several else [users])]
    groups = [names[start : start + MAX_USERS_PER_EVENT] for start in range(0, len(names), MAX_USERS_PER_EVENT)]
    queue_json_publish_many(pushes, [Push(group, identity, notification) for group in groups])


def _notification_id(tag: str) -> str:
    """Returns a 32-character hash of the tag, which is the most that the Topic header allows (RFC 8030)."""
    return urlsafe_base64_encode(hashlib.sha256(tag.encode()).digest())[:32]


def _truncate(text: str, max_length: int) -> str:
    """Replaces control characters other than newlines with spaces, and truncates the text with an ellipsis."""
    text = re.sub(r"[\x00-\x09\x0b-\x1f\x7f]", " ", text)  # each would take six bytes in JSON
    return text if len(text) <= max_length else text[: max_length - 1] + "…"
