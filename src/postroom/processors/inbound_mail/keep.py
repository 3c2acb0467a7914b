"""Deletes expired bounces, and those of a person."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any

from django.db.models import QuerySet
from django.utils import timezone

from postroom.django.toolkit import Value
from postroom.processors.durations import DAY, seconds_of_setting
from postroom.processors.rows import erase_rows
from postroom.processors.users import email_of

from .models import Bounced


def forget(user: Any) -> None:
    """Deletes the bounce of a user's address. ``user`` may also be the address itself."""
    Bounced.objects.filter(address=email_of(user)).delete()


def erase(value: Value, delete: bool) -> int:
    """Returns the number of bounces whose address matches the value, and deletes them if ``delete`` is true."""
    return erase_rows(Bounced, "address", Value(value.plain), delete=delete)


def delete_old() -> None:
    """Deletes bounces that are older than ``INBOUND_MAIL_BOUNCES_KEPT`` days. Workers do that each hour."""
    for rows in expired():
        rows.delete()


def expired() -> Iterator[QuerySet[Any]]:
    """Yields the bounces that are older than ``INBOUND_MAIL_BOUNCES_KEPT`` days."""
    yield Bounced.objects.filter(at__lte=retention_cutoff())


def retention_cutoff() -> datetime:
    """Returns the time up to which bounces have expired."""
    return timezone.now() - timedelta(seconds=seconds_of_setting("INBOUND_MAIL_BOUNCES_KEPT", 90, DAY))
