"""Sends a notification to one device, if that may still receive it."""

import asyncio
import logging
import time
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured

from postroom import Drop, Retry

from .answers import Gone
from .batcher import Batcher
from .devices import deliverable_devices
from .keep import NOTIFICATION_TTL
from .models import Device
from .ordering import Turn, begin_turns, end_turns
from .queues import DevicePush

if TYPE_CHECKING:
    from .services import Services

log = logging.getLogger("postroom")


class Sender:
    """Sends to many devices concurrently. An instance belongs to one event loop."""

    def __init__(self) -> None:
        self.database = Batcher()
        self._services: Services | None = None
        self._creating = asyncio.Lock()

    async def close(self) -> None:
        if self._services is not None:
            await self._services.client.close()

    async def send(self, event_id: str, push: DevicePush) -> None:
        """Sends the push, if it is the newest of its tag. Raises Drop, Retry, and what ``Gate.admit`` raises."""
        lifetime = int(push.sent + NOTIFICATION_TTL - time.time())
        if lifetime <= 0:
            raise Drop("it is older than a day")
        with self.database.in_use():
            prepared = await self.database.call(_prepare, push)
            if prepared is None:
                return
            device, turn = prepared
            try:
                await self._take_turn(event_id, device, turn, lifetime)
            finally:
                if turn.mark is not None:
                    await self.database.call(end_turns, turn.mark)

    async def _take_turn(self, event_id: str, device: Device, turn: Turn, lifetime: int) -> None:
        """Sends to the device, and deletes it if it no longer exists."""
        if turn.push is None:
            return
        if turn.must_wait:
            raise Retry("an older notification with this tag is being sent to the device", after=1)
        async with self._creating:
            if self._services is None:
                self._services = await asyncio.to_thread(_create_services)
        try:
            await self._services.send(event_id, device, turn.push, lifetime)
        except Gone as error:
            log.info("a device of user %s (%s) is deleted: %s", device.user, device.kind, error)
            await self.database.call(_delete_devices, (device.pk, error.since))


def _prepare(events: list[DevicePush]) -> list[tuple[Device, Turn] | None]:
    """Returns each event's device and turn, or None if the device may no longer receive it."""
    devices = deliverable_devices(event.device for event in events)  # checked now: events can wait for a day
    deliverable = {}
    for index, event in enumerate(events):
        if event.device in devices and devices[event.device].user == event.user:  # it may have a new owner
            deliverable[index] = event
    prepared: list[tuple[Device, Turn] | None] = [None] * len(events)
    for index, turn in zip(deliverable, begin_turns(list(deliverable.values())), strict=True):
        prepared[index] = devices[events[index].device], turn
    return prepared


def _delete_devices(gone: list[tuple[int, float]]) -> list[None]:
    """Deletes the devices with these primary keys, unless they have registered again after these times."""
    for pk, since in gone:
        Device.objects.filter(pk=pk, registered__lte=since).delete()
    return [None] * len(gone)


def _create_services() -> Services:
    """Creates the push clients. They are imported late, because they are slow to import and most processes never
    send. Raises ImproperlyConfigured if their packages are missing."""
    try:
        from .services import Services
    except ModuleNotFoundError as error:
        raise ImproperlyConfigured(
            f"notifications need further packages: pip install 'postroom[push]' ({error})"
        ) from None
    return Services()
