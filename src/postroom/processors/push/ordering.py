"""Keeps an older notification from replacing a newer one, although retries and concurrent workers reorder them."""

import time
import uuid
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from django.db.models import BigIntegerField, F, Max, Value

from postroom.django.toolkit import on_primary

from .models import InFlight, Withdrawn
from .queues import DevicePush

BADGE = "badge"
"""The identity under which the time of a user's newest badge is recorded. All tags share one badge."""

SEND_TIMEOUT = 120.0
"""Seconds that an attempt may take. After that, the notifications of a killed worker no longer count as in flight."""


class Turn(NamedTuple):
    """``push`` is what to send, or None if the event is superseded. ``must_wait`` says that an older notification is
    on its way to the device. ``mark`` must be passed to ``end_turns`` afterwards."""

    push: DevicePush | None
    must_wait: bool
    mark: InFlight | None


def supersede(users: Collection[str], identities: Collection[str], at: float) -> None:
    """Records that what was sent to these users under these identities before the time ``at`` is out of date."""
    Withdrawn.objects.bulk_create(
        Withdrawn(user=user, identity=identity, at=at) for user in users for identity in identities
    )


def begin_turns(events: Sequence[DevicePush]) -> list[Turn]:
    """Returns the turn of each event, with outdated badges removed.

    Events are marked as in flight before they are checked. So either this worker sees that there is a newer
    notification, or the worker of the newer one sees the mark."""
    marks = [_make_mark(event) for event in events]
    InFlight.objects.bulk_create(mark for mark in marks if mark is not None)
    newest, oldest_in_flight = _read_times(events, [mark for mark in marks if mark is not None])
    for event in events:  # earlier releases queued notifications without recording them
        newest[event.user, event.id] = max(event.sent, newest.get((event.user, event.id), 0.0))
    turns = []
    for event, mark in zip(events, marks, strict=True):
        push: DevicePush | None = event
        if event.sent < newest[event.user, event.id]:
            push = None
        elif event.notification is not None and event.sent < newest.get((event.user, BADGE), 0.0):
            push = replace(event, notification=replace(event.notification, badge=None))
        must_wait = oldest_in_flight.get((event.device, event.id), event.sent) < event.sent
        turns.append(Turn(push, must_wait, mark))
    return turns


def end_turns(marks: list[InFlight]) -> list[None]:
    """Records that these notifications are no longer in flight."""
    if len(marks) == 1 and marks[0].pk is not None:
        marks[0].delete()  # Django needs no transaction for this.
    else:
        InFlight.objects.filter(batch__in=[mark.batch for mark in marks]).delete()
    return [None] * len(marks)


def _make_mark(event: DevicePush) -> InFlight | None:
    if not event.has_tag:
        return None
    expires = time.time() + SEND_TIMEOUT
    return InFlight(batch=uuid.uuid4(), device=event.device, identity=event.id, sent=event.sent, expires=expires)


def _read_times(
    events: Sequence[DevicePush], own_marks: list[InFlight]
) -> tuple[dict[tuple[str, str], float], dict[tuple[int, str], float]]:
    """Returns the time of the newest notification by user and identity, and that of the oldest other one in flight
    by device and identity."""
    superseded = on_primary(Withdrawn.objects).filter(
        user__in={event.user for event in events}, identity__in={BADGE, *(event.id for event in events)}
    )
    in_flight = on_primary(InFlight.objects).filter(
        device__in={mark.device for mark in own_marks}, expires__gt=time.time()
    )
    # Both tables are read in one statement, whose rows have either a user or a device.
    latest = superseded.values("user", "identity").annotate(key=Value(None, BigIntegerField()), time=Max("at"))
    in_flight = in_flight.exclude(batch__in=[mark.batch for mark in own_marks])
    in_flight = in_flight.annotate(owner=Value(""), name=F("identity"), key=F("device"), time=F("sent"))
    rows = latest.values_list("user", "identity", "key", "time").union(
        in_flight.values_list("owner", "name", "key", "time"), all=True
    )
    newest = {}
    oldest_in_flight: dict[tuple[int, str], float] = {}
    for user, identity, device, sent in rows:
        if device is None:
            newest[user, identity] = sent
        else:
            oldest_in_flight[device, identity] = min(sent, oldest_in_flight.get((device, identity), sent))
    return newest, oldest_in_flight
