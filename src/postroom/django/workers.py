"""Tells users the outcomes of the events that their browsers publish. Imported with the other apps' workers."""

from django.db import transaction

from postroom.extend import settings
from postroom.live.outcomes import tell_publishers

if settings().live_queues is not None:
    tell_publishers(transaction.atomic)
