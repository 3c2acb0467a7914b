"""Apple's push service (APNs)."""

import json
import time
from pathlib import Path
from typing import Any

from django.conf import settings

from postroom import Bury

from .answers import Gone, Refused
from .client import Client
from .models import Device, Kind
from .queues import DevicePush
from .signing import read_key, signed

HOSTS = {Kind.APNS.value: "api.push.apple.com", Kind.APNS_SANDBOX.value: "api.sandbox.push.apple.com"}

NOT_ACCEPTED = {
    "BadCertificate",
    "BadCertificateEnvironment",
    "BadEnvironmentKeyIdInToken",
    "BadTopic",
    "ExpiredProviderToken",
    "InvalidProviderToken",
    "MissingProviderToken",
    "MissingTopic",
    "TopicDisallowed",
    "UnrelatedKeyIdInToken",
}
"""The reasons that better settings would remove. With all others, Apple would refuse the same notification again."""

RENEWED = 40 * 60.0
"""Seconds after which we sign a new token. Apple accepts a token for an hour, and wants at least 20 minutes between
two of them."""


class APNs:
    def __init__(self, client: Client) -> None:
        """Raises Refused if a setting is missing or wrong."""
        self._client = client
        names = ("PUSH_APNS_KEY", "PUSH_APNS_KEY_ID", "PUSH_APNS_TEAM_ID", "PUSH_APNS_TOPIC")
        file, self._key_id, self._team, self._topic = (str(getattr(settings, name, "")) for name in names)
        if not (file and self._key_id and self._team and self._topic):
            raise Refused(f"an Apple device is registered, but not all of these are set: {', '.join(names)}")
        try:
            self._key = read_key(Path(file).read_bytes())
        except (OSError, ValueError) as error:
            raise Refused(f"PUSH_APNS_KEY must be the path of the .p8 file from Apple: {error}") from error
        self._token = ""
        self._signed = 0.0

    async def send(self, device: Device, push: DevicePush, lifetime: int) -> None:
        url = f"https://{HOSTS[device.kind]}/3/device/{device.address}"
        body = json.dumps(content(push), ensure_ascii=False).encode()
        fixed = {"apns-topic": self._topic, **headers(push, lifetime)}
        token = self._current_token()
        answer = await self._client.post(url, {"authorization": f"bearer {token}", **fixed}, body)
        if answer.json.get("reason") == "ExpiredProviderToken":
            if token == self._token:  # else another request has renewed it
                self._signed = 0.0
            token = self._current_token()
            answer = await self._client.post(url, {"authorization": f"bearer {token}", **fixed}, body)
        if answer.status == 410 or answer.json.get("reason") == "BadDeviceToken":
            since = answer.json.get("timestamp")  # in milliseconds
            raise Gone(time.time() if since is None else since / 1000, str(answer))
        if answer.status != 200:
            if answer.json.get("reason") not in NOT_ACCEPTED:
                raise Bury(f"APNs answered {answer}")
            raise Refused(f"APNs answered {answer}: check the settings PUSH_APNS_… and the clock of this machine")

    def _current_token(self) -> str:
        now = time.time()
        if not self._signed <= now < self._signed + RENEWED:
            self._signed = now
            self._token = signed({"iss": self._team, "iat": int(now)}, self._key, kid=self._key_id)
        return self._token


def headers(push: DevicePush, lifetime: int) -> dict[str, str]:
    """The headers that do not depend on the app."""
    if push.notification is None:
        # Apple keeps one notification for a phone that is offline. This one must not take its place.
        return {"apns-push-type": "background", "apns-priority": "5", "apns-expiration": "0"}
    return {
        "apns-push-type": "alert",
        "apns-priority": "10",
        "apns-collapse-id": push.id,
        "apns-expiration": str(int(time.time()) + lifetime),
    }


def content(push: DevicePush) -> dict[str, Any]:
    """What the app receives. To withdraw a notification, Apple offers only to wake the app, which must do it."""
    shown = push.notification
    if shown is None:
        return {"aps": {"content-available": 1}, "withdraw": push.id}
    return {"aps": {"alert": {"title": shown.title, "body": shown.body}, "sound": "default"}, "url": shown.url}
