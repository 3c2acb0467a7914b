"""Imported with the workers of the other apps. Users hear what became of the events that their browsers publish."""

from django.db import transaction

from postroom.live.outcomes import tell_publishers
from postroom.runtime.runtime import settings

if settings().live_queues is not None:
    tell_publishers(transaction.atomic)
