"""How long large mails are kept, and forgetting a person."""

from datetime import timedelta
from typing import Any

from django.conf import settings
from django.utils import timezone

from postroom.base.text.matching import Value
from postroom.processors.rows import erase_rows
from postroom.processors.users import email_of

from .models import StoredMail, Unsubscribed
from .smtp import address_of

KEEP = 30 * 86400.0
"""Seconds, by default. So long, the dead letters of large mails can be requeued."""


def forget(user: Any) -> None:
    """Deletes what is stored about a user, or about an address: what they unsubscribed from, and large mails to them
    alone."""
    address = address_of(email_of(user))
    if address:  # without one, these would be all mails to several people
        Unsubscribed.objects.filter(address=address).delete()
        StoredMail.objects.filter(recipient=address).delete()


def erase(value: Value, delete: bool) -> int:
    """Counts or deletes the large mails that contain the value, and what this address has unsubscribed from."""
    return erase_rows(StoredMail, "content", value, delete) + erase_rows(
        Unsubscribed, "address", Value(value.plain), delete
    )


def delete_old() -> None:
    """Deletes large mails that are older than ``EMAIL_QUEUE_KEEP``. The workers call it each hour."""
    keep = timedelta(seconds=getattr(settings, "EMAIL_QUEUE_KEEP", KEEP))
    StoredMail.objects.filter(created__lt=timezone.now() - keep).delete()
