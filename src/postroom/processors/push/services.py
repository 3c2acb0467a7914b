"""Dispatches each notification to the push service of its device."""

import asyncio
from collections.abc import Iterable

from .apns import APNs
from .browsers import Browsers
from .client import PushClient
from .fcm import FCM
from .models import Device, Kind
from .queues import DevicePush

Service = Browsers | APNs | FCM

SERVICE_CLASSES: dict[str, type[Service]] = {
    Kind.BROWSER.value: Browsers,
    Kind.APNS.value: APNs,
    Kind.APNS_SANDBOX.value: APNs,
    Kind.FCM.value: FCM,
}


class Services:
    """The senders for all push services, created on first use and sharing one client. An instance belongs to one
    event loop."""

    def __init__(self) -> None:
        self.client = PushClient()
        self._services: dict[type[Service], Service] = {}

    async def send_all(self, pushes: Iterable[tuple[Device, DevicePush, int]]) -> list[Exception | None]:
        """Sends each (device, push, lifetime in seconds) concurrently. Returns, in the same order, the exception that
        each raised, or None if it succeeded."""
        await self.client.reset_failed_pool()
        return await asyncio.gather(*(self._send(device, push, lifetime) for device, push, lifetime in pushes))

    async def _send(self, device: Device, push: DevicePush, lifetime: int) -> Exception | None:
        kind = SERVICE_CLASSES[device.kind]
        try:
            if kind not in self._services:
                self._services[kind] = kind(self.client)
            await self._services[kind].send(device, push, lifetime)
        except Exception as error:  # noqa: BLE001 - it is the outcome of this event
            return error
        return None
