"""Sends notifications to devices."""

import asyncio
import logging
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured

from postroom import (
    BatchWorker,
    Drop,
    Event,
    assign_queue,
    current_event,
    current_events,
    queue_json_publish_many,
)
from postroom.processors.hourly import hourly

from .answers import Gone
from .devices import usable
from .keep import LIFETIME, delete_old
from .models import Device, Kind, Withdrawn
from .queues import DevicePush, Push, device_pushes, pushes

if TYPE_CHECKING:
    from .services import Services

log = logging.getLogger("postroom")


@assign_queue(pushes, timeout=60, once=True)
def find_devices(event: Push) -> None:
    """Makes an event for each device. So if one device fails, the others get nothing twice."""
    sent = current_event().published
    devices = Device.objects.filter(user__in=event.users)
    if event.notification is None:
        owners = set(devices.values_list("user", flat=True))  # nobody who was forgotten in the meantime
        Withdrawn.objects.bulk_create(Withdrawn(user=user, identity=event.id, at=sent) for user in owners)
        devices = devices.exclude(kind=Kind.BROWSER)
    keys = devices.values_list("pk", "user")
    queue_json_publish_many(
        device_pushes, [DevicePush(key, user, event.id, sent, event.notification) for key, user in keys]
    )


@assign_queue(device_pushes, batch_size=100, batch_seconds=0.02, timeout=120)
class PushWorker(BatchWorker[DevicePush]):
    """Sends to 100 devices at the same time."""

    def start(self) -> None:
        self._loop = asyncio.Runner()
        self._services: Services | None = None
        self._outcomes: dict[str, Exception | None] = {}
        self._delete_old = hourly(delete_old)

    def stop(self) -> None:
        if self._services is not None:
            self._loop.run(self._services.client.close())
        self._loop.close()

    def consume_batch(self, events: list[DevicePush]) -> None:
        """Raises if a device has failed. Postroom then calls it with each half of the batch, and so on, until the
        devices that have failed are alone. In these calls nothing is sent again, because the outcomes are known."""
        metas = current_events()
        if not all(meta.id in self._outcomes for meta in metas):
            self._delete_old()
            self._send(metas, events)
        errors = [error for meta in metas if (error := self._outcomes[meta.id]) is not None]
        if errors:
            if len(metas) == 1:
                del self._outcomes[metas[0].id]  # the next attempt sends again
            raise errors[0]

    def _send(self, metas: Sequence[Event], events: list[DevicePush]) -> None:
        """Sends, and notes what became of each event. Then deletes the devices that do not exist any more."""
        if self._services is None:
            self._services = _services()
        now = time.time()
        devices = usable(event.device for event in events)  # again, because events can wait for a day
        rows = Withdrawn.objects.filter(identity__in={event.id for event in events}).order_by("at")
        withdrawn = {(user, identity): at for user, identity, at in rows.values_list("user", "identity", "at")}
        outcomes: dict[str, Exception | None] = {}
        todo = {}
        for meta, event in zip(metas, events, strict=True):
            left = int(event.sent + LIFETIME - now)
            outcomes[meta.id] = None if left > 0 else Drop("it is older than a day")
            device = devices.get(event.device)
            if left <= 0 or device is None or device.user != event.user:  # somebody else may use it now
                continue
            if event.sent >= withdrawn.get((event.user, event.id), 0.0):
                todo[meta.id] = (device, event, left)
        pauses = self._services.client.pauses
        rows = Withdrawn.objects.filter(user="", at__gt=now).order_by("at")
        shared = dict(rows.values_list("identity", "at"))
        pauses.update({host: max(until, pauses.get(host, 0.0)) for host, until in shared.items()})
        errors = self._loop.run(self._services.send_all(todo.values()))
        gone = []
        for (key, (device, _, _)), error in zip(todo.items(), errors, strict=True):
            if isinstance(error, Gone):
                log.info("a device of user %s (%s) is deleted: %s", device.user, device.kind, error)
                gone.append((device.pk, error.since))
            else:
                outcomes[key] = error
        self._outcomes = outcomes  # before anything else can fail
        fresh = [(host, until) for host, until in pauses.items() if until > max(now, shared.get(host, 0.0))]
        Withdrawn.objects.bulk_create(Withdrawn(user="", identity=host, at=until) for host, until in fresh)
        for pk, since in gone:
            Device.objects.filter(pk=pk, registered__lte=since).delete()


def _services() -> "Services":
    """Imports much, and most processes that could send never do."""
    try:
        from .services import Services
    except ModuleNotFoundError as error:
        raise ImproperlyConfigured(
            f"notifications need further packages: pip install 'postroom[push]' ({error})"
        ) from None
    return Services()
