"""How long addresses that do not exist are kept, and forgetting a user."""

from datetime import datetime, timedelta
from typing import Any

from django.conf import settings
from django.utils import timezone

from postroom.base.text.matching import Value
from postroom.processors.rows import erase_rows
from postroom.processors.users import email_of

from .models import Bounced


def forget(user: Any) -> None:
    """Deletes what is stored about a user, or about an address."""
    Bounced.objects.filter(address=email_of(user)).delete()


def erase(value: Value, delete: bool) -> int:
    """Counts or deletes the bounces of this address."""
    return erase_rows(Bounced, "address", Value(value.plain), delete)


def delete_old() -> None:
    """Deletes what is older than ``INBOUND_MAIL_BOUNCES_KEPT``. The worker calls it with each mail."""
    Bounced.objects.filter(at__lte=oldest_kept()).delete()


def oldest_kept() -> datetime:
    return timezone.now() - timedelta(days=getattr(settings, "INBOUND_MAIL_BOUNCES_KEPT", 90))
