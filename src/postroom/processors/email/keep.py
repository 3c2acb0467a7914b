"""Deletes expired large mails, and what is stored about a person."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from django.db.models import QuerySet
from django.utils import timezone

from postroom.django.toolkit import Value
from postroom.processors.durations import seconds_of_setting
from postroom.processors.rows import erase_rows
from postroom.processors.users import email_of

from .models import StoredMail, Unsubscribed
from .smtp import address_of

DEFAULT_RETENTION = 30 * 86400.0
"""The default of EMAIL_QUEUE_KEEP: seconds for which a large mail is stored, and its dead letter can be requeued."""


def forget(user: Any) -> None:
    """Deletes the unsubscriptions of a user (or address), and the stored large mails that have no other recipient."""
    address = address_of(email_of(user))
    if address:  # an empty address would match all mails with several recipients
        Unsubscribed.objects.filter(address=address).delete()
        StoredMail.objects.filter(recipient=address).delete()


def erase(value: Value, delete: bool) -> int:
    """Returns the number of stored large mails and unsubscriptions that contain the value, and deletes them if
    ``delete`` is true."""
    mails = erase_rows(StoredMail, "content", value, delete=delete)
    unsubscriptions = erase_rows(Unsubscribed, "address", Value(value.plain), delete=delete)
    return mails + unsubscriptions


def delete_old() -> None:
    """Deletes large mails that are older than ``EMAIL_QUEUE_KEEP``. Workers do that each hour."""
    for rows in expired():
        rows.delete()


def expired() -> Iterator[QuerySet[Any]]:
    """Yields the large mails that are older than ``EMAIL_QUEUE_KEEP``."""
    keep = timedelta(seconds=seconds_of_setting("EMAIL_QUEUE_KEEP", DEFAULT_RETENTION))
    yield StoredMail.objects.filter(created__lt=timezone.now() - keep)
