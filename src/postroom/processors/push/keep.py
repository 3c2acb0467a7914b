"""Deletes expired devices and withdrawals, and a user's push data."""

import time
from collections.abc import Iterator
from typing import Any

from django.db.models import QuerySet

from postroom.processors.durations import seconds_of_setting
from postroom.processors.users import id_of

from .models import Device, InFlight, Login, SwitchedOff, Withdrawn

NOTIFICATION_TTL = 86400.0
"""Seconds after which an undelivered notification is dropped, by the worker and by the push services."""

DEFAULT_DEVICE_RETENTION = 90 * 86400.0
"""The default of PUSH_KEEP_DEVICES: seconds for which a device is kept after its last registration."""


def forget(user: Any) -> None:
    """Deletes all push data of a user (or user id). Notifications that are still queued then find no device."""
    for model in (Device, Login, SwitchedOff, Withdrawn):
        model._default_manager.filter(user=id_of(user)).delete()


def expired() -> Iterator[QuerySet[Any]]:
    """Yields the devices that have not registered for PUSH_KEEP_DEVICES seconds, and outdated records."""
    now = time.time()
    retention = seconds_of_setting("PUSH_KEEP_DEVICES", DEFAULT_DEVICE_RETENTION)
    yield Device.objects.filter(registered__lt=now - retention)
    yield Withdrawn.objects.filter(at__lt=now - NOTIFICATION_TTL)
    yield Login.objects.exclude(digest__in=Device.objects.values("digest"))
    yield InFlight.objects.filter(expires__lt=now)
