"""Tells users the outcomes of the events that their browsers publish. Imported with the other apps' handlers."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connections, transaction

from postroom.extend import settings


@contextmanager
def _transaction() -> Iterator[None]:
    try:
        with transaction.atomic():
            yield
    finally:
        if threading.current_thread().name == THREAD:  # Django does not close the connections of a thread that ends
            connections.close_all()


if settings().live_queues is not None:
    from postroom.live.outcomes import THREAD, tell_publishers

    tell_publishers(_transaction)
