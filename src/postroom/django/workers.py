"""Tells users the outcomes of the events that their browsers publish. Imported with the other apps' handlers."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

from django.core.signals import setting_changed
from django.db import connections, transaction
from django.dispatch import receiver

from postroom.errors import SettingsError
from postroom.extend import setting
lazy from postroom.live.outcomes import THREAD, tell_publishers


@receiver(setting_changed)
def _follow_settings(setting: str, **_: object) -> None:
    if setting == "POSTROOM":
        with suppress(SettingsError):  # The first use of the settings reports it.
            _tell_publishers_if_needed()


def _tell_publishers_if_needed() -> None:
    if setting("live_queues") is not None:
        _tell_publishers_once()


@cache
def _tell_publishers_once() -> None:
    tell_publishers(_transaction)


@contextmanager
def _transaction() -> Iterator[None]:
    try:
        with transaction.atomic():
            yield
    finally:
        if threading.current_thread().name == THREAD:  # Django does not close the connections of a thread that ends
            connections.close_all()


_tell_publishers_if_needed()
