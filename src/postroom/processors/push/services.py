"""Dispatches each notification to the push service of its device."""

from .apns import APNs
from .browsers import Browsers
from .client import PushClient
from .devices import service_of
from .fcm import FCM
from .gate import Gate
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
        self._gates: dict[str, Gate] = {}

    async def send(self, event_id: str, device: Device, push: DevicePush, lifetime: int) -> None:
        """Sends to the device, whose service stores the notification for ``lifetime`` seconds. Raises Gone, and what
        ``Gate.admit`` raises."""
        name = service_of(device)
        if name not in self._gates:
            self._gates[name] = Gate(name)
        async with self._gates[name].admit(event_id, device.pk):
            kind = SERVICE_CLASSES[device.kind]
            if kind not in self._services:
                self._services[kind] = kind(self.client)
            await self._services[kind].send(device, push, lifetime)
