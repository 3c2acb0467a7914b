"""Apple's push service (APNs)."""

import json
import time
from pathlib import Path
from typing import Any

from django.conf import settings

from postroom import Bury

from .answers import Gone, Later, Mismatch, Refused, Scope
from .client import PushClient
from .models import Device, Kind
from .queues import DevicePush
from .signing import encode_jwt, read_key

HOSTS = {Kind.APNS.value: "api.push.apple.com", Kind.APNS_SANDBOX.value: "api.sandbox.push.apple.com"}

ERRORS_BY_REASON: dict[str, type[Exception]] = {
    "BadDeviceToken": Gone,
    "DeviceTokenNotForTopic": Mismatch,
    "Forbidden": Mismatch,  # It may concern a single device, unlike the other reasons with the status 403.
    "IdleTimeout": Later,
    "BadTopic": Refused,
    "MissingTopic": Refused,
    "TopicDisallowed": Refused,
}
ERRORS_BY_STATUS: dict[int, type[Exception]] = {403: Refused, 410: Gone}
"""These apply to any other reason, because Apple also sends reasons that its manual does not list."""

TOKEN_RENEWAL_INTERVAL = 40 * 60.0
"""Seconds after which a new provider token is signed. Apple accepts a token for an hour, and requires at least 20
minutes between two of them."""


class APNs:
    """Sends notifications to Apple devices."""

    def __init__(self, client: PushClient) -> None:
        """Reads the PUSH_APNS_… settings and the signing key. Raises Refused if one is missing or wrong."""
        self._client = client
        names = ("PUSH_APNS_KEY", "PUSH_APNS_KEY_ID", "PUSH_APNS_TEAM_ID", "PUSH_APNS_TOPIC")
        file, self._key_id, self._team, self._topic = (str(getattr(settings, name, "")) for name in names)
        if not (file and self._key_id and self._team and self._topic):
            raise Refused(
                f"an Apple device is registered, but not all of these are set: {', '.join(names)}", Scope.SERVICE
            )
        try:
            self._key = read_key(Path(file).read_bytes())
        except (OSError, ValueError) as error:
            raise Refused(
                f"PUSH_APNS_KEY must be the path of the .p8 file from Apple: {error}", Scope.SERVICE
            ) from error
        self._token = ""
        self._signed = 0.0

    async def send(self, device: Device, push: DevicePush, lifetime: int) -> None:
        """Sends a notification or a withdrawal to the device. Apple stores a notification for ``lifetime`` seconds if
        the device is offline. Raises Gone, Refused, Bury, and what ``PushClient.post`` raises."""
        url = f"https://{HOSTS[device.kind]}/3/device/{device.address}"
        body = json.dumps(payload(push), ensure_ascii=False).encode()
        push_headers = {"apns-topic": self._topic, **headers(push, lifetime)}
        token = self._current_token()
        answer = await self._client.post(url, {"authorization": f"bearer {token}", **push_headers}, body)
        if answer.json.get("reason") == "ExpiredProviderToken":
            if token == self._token:  # else another request has renewed it
                self._signed = 0.0
            token = self._current_token()
            answer = await self._client.post(url, {"authorization": f"bearer {token}", **push_headers}, body)
        if answer.status == 200:
            return
        error = classify_error(answer.status, answer.json.get("reason", ""))
        if error is Gone:
            since = answer.json.get("timestamp")  # in milliseconds
            raise Gone(time.time() if since is None else since / 1000, str(answer))
        if error is Mismatch:
            raise Mismatch(f"check that PUSH_APNS_TOPIC is the bundle id of the app: APNs answered {answer}")
        if error is Refused:
            advice = "check PUSH_APNS_KEY, PUSH_APNS_KEY_ID, PUSH_APNS_TEAM_ID, PUSH_APNS_TOPIC and the clock"
            raise Refused(f"{advice}: APNs answered {answer}", Scope.SERVICE)
        if error is Later:
            raise Later(f"APNs answered {answer}")
        raise Bury(f"APNs answered {answer}")

    def _current_token(self) -> str:
        now = time.time()
        if not self._signed <= now < self._signed + TOKEN_RENEWAL_INTERVAL:
            self._signed = now
            self._token = encode_jwt({"iss": self._team, "iat": int(now)}, self._key, kid=self._key_id)
        return self._token


def classify_error(status: int, reason: str) -> type[Exception] | None:
    """Returns what an answer of Apple means, whether it comes directly or through Firebase. Returns None if it
    concerns only this notification."""
    return ERRORS_BY_REASON.get(reason) or ERRORS_BY_STATUS.get(status)


def headers(push: DevicePush, lifetime: int) -> dict[str, str]:
    """Returns the APNs headers for a notification or a withdrawal, except for the topic and the authorization."""
    if push.notification is None:
        # Apple stores only one notification for an offline device, and a withdrawal must not replace it.
        return {"apns-push-type": "background", "apns-priority": "5", "apns-expiration": "0"}
    return {
        "apns-push-type": "alert",
        "apns-priority": "10",
        "apns-collapse-id": push.id,
        "apns-expiration": str(int(time.time()) + lifetime),
    }


def payload(push: DevicePush) -> dict[str, Any]:
    """Returns the APNs payload. A withdrawal is a background notification, because only the app itself can remove a
    notification."""
    notification = push.notification
    if notification is None:
        return {"aps": {"content-available": 1}, "withdraw": push.id}
    badge = {} if notification.badge is None else {"badge": notification.badge}
    aps = {"alert": {"title": notification.title, "body": notification.body}, "sound": "default", **badge}
    return {**notification.data, "aps": aps, "url": notification.url}
