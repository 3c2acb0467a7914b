"""The handler that stores presence reports and announces who came online or went offline."""

import time

from postroom import Retry, assign_queue, current_event
from postroom.django.toolkit import atomic_for, on_primary

from .models import Connected
from .queues import Changes, presence
from .status import OFFLINE_AFTER, announce, hidden

RECONNECTS_WITHIN = 45.0
"""Seconds for which the users of a server that has stopped stay online. It allows 30 seconds for a restart,
because browsers pause for up to 15 between their attempts."""


@assign_queue(presence, timeout=30)
def note_changes(event: Changes) -> None:
    """Stores a live server's report, deletes stale connections, and announces the users whose status changed. A
    repeated event changes nothing."""
    now = current_event().published  # not the current time: the report may have waited in the queue
    with atomic_for(Connected):
        stale = on_primary(Connected.objects).filter(seen__lt=now - OFFLINE_AFTER)
        if event.stopped:
            remaining = on_primary(Connected.objects).filter(server=event.server)
            wait = now + RECONNECTS_WITHIN - time.time()
            if wait > 0 and remaining.exists():
                raise Retry("the users of a stopped live server may still reconnect", after=wait)
            stale |= remaining
        changed = {*event.came, *event.left, *stale.values_list("user", flat=True)}
        _lock_connections(changed)
        before = _connected(changed)
        stale.delete()
        Connected.objects.filter(server=event.server, user__in=[*event.came, *event.left]).delete()
        Connected.objects.bulk_create(
            [Connected(server=event.server, user=user, seen=now) for user in event.came], ignore_conflicts=True
        )
        after = _connected(changed)
        hidden_users = hidden(changed)
        announce(after - before - hidden_users, before - after - hidden_users)


def _lock_connections(users: set[str]) -> None:
    """Waits for the workers that store other servers' reports about these users. Otherwise each worker would see the
    connection that the other deletes, and announce the wrong status."""
    list(Connected.objects.select_for_update().filter(user__in=users).order_by("pk").values_list("pk"))


def _connected(users: set[str]) -> set[str]:
    return set(on_primary(Connected.objects).filter(user__in=users).values_list("user", flat=True))
