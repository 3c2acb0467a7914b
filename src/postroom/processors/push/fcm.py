"""Google's push service (Firebase Cloud Messaging), for apps on Android and others."""

import asyncio
import json
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from django.conf import settings

from postroom import Bury

from . import apns
from .answers import Gone, Later, Mismatch, Refused, Scope, ServiceError, ServiceResponse
from .client import PushClient
from .models import Device
from .queues import DevicePush
from .signing import encode_jwt, read_key

SCOPE = "https://www.googleapis.com/auth/firebase.messaging"


class FCM:
    """Sends notifications to apps through Firebase Cloud Messaging."""

    def __init__(self, client: PushClient) -> None:
        """Reads the service account in PUSH_FCM_ACCOUNT. Raises Refused if it is missing or wrong."""
        self._client = client
        file = getattr(settings, "PUSH_FCM_ACCOUNT", None)
        if not file:
            raise Refused("a device is registered with Firebase, but PUSH_FCM_ACCOUNT is not set", Scope.SERVICE)
        try:
            account = json.loads(Path(file).read_bytes())
            self._key = read_key(account["private_key"].encode())
            self._email, self._token_url = account["client_email"], account["token_uri"]
            self._url = f"https://fcm.googleapis.com/v1/projects/{account['project_id']}/messages:send"
        except (OSError, ValueError, KeyError) as error:
            raise Refused(
                f"PUSH_FCM_ACCOUNT must be the path of a service account's JSON file: {type(error).__name__} {error}",
                Scope.SERVICE,
            ) from error
        self._renewing = asyncio.Lock()
        self._renewal_error: ServiceError | None = None
        self._token = ""
        self._expires = 0.0

    async def send(self, device: Device, push: DevicePush, lifetime: int) -> None:
        """Sends a notification or a withdrawal to the device. Google stores it for ``lifetime`` seconds if the device
        is offline. Raises Gone, Refused, Bury, and what ``PushClient.post`` raises."""
        body = json.dumps({"message": build_message(device.address, push, lifetime)}).encode()
        started = time.time()
        token = await self._current_token()
        answer = await self._post(token, body)
        if answer.status == 401 and "THIRD_PARTY_AUTH_ERROR" not in answer.reasons:  # that concerns the APNs key
            if token == self._token:  # else another request has renewed it
                self._expires = 0.0
            answer = await self._post(await self._current_token(), body)
        if answer.status != 200:
            raise _error_of(answer, started)

    async def _post(self, token: str, body: bytes) -> ServiceResponse:
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        # Chrome's push service has the same host, but fails and limits requests independently.
        return await self._client.post(self._url, headers, body, service="firebase")

    async def _current_token(self) -> str:
        """Returns the OAuth access token, after renewing it if it has expired. Those who have waited for a renewal
        share its error."""
        earlier_error = self._renewal_error
        async with self._renewing:
            if time.time() < self._expires:
                return self._token
            if self._renewal_error is not None and self._renewal_error is not earlier_error:
                raise self._renewal_error.with_traceback(None)
            try:
                await self._renew_token()
            except ServiceError as error:
                self._renewal_error = error
                raise
            return self._token

    async def _renew_token(self) -> None:
        """Obtains a new OAuth access token. Raises Refused if Google rejects the service account."""
        now = int(time.time())
        claims = {"iss": self._email, "scope": SCOPE, "aud": self._token_url, "iat": now, "exp": now + 3600}
        form = {
            "grant_type": "urn:ietf:params:oauth:grant-type:jwt-bearer",
            "assertion": encode_jwt(claims, self._key),
        }
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        answer = await self._client.post(self._token_url, headers, urlencode(form).encode())
        if answer.status != 200:
            raise Refused(
                f"Google does not accept the service account in PUSH_FCM_ACCOUNT: it answered {answer}", Scope.SERVICE
            )
        granted = answer.json
        self._token = granted["access_token"]
        # renewed five minutes early, so that none expires in transit.
        self._expires = now + granted["expires_in"] - 300


def _error_of(answer: ServiceResponse, started: float) -> Exception:
    """Returns the exception for a refusal. Apple's reason comes first, because Firebase has the same code for a dead
    iPhone, a wrong bundle id and a malformed message."""
    apple = next((detail for detail in answer.details if detail.get("@type", "").endswith(".ApnsError")), {})
    apple_error = apns.classify_error(apple.get("statusCode", 0), apple.get("reason", ""))
    if apple_error in (Refused, Mismatch) or "THIRD_PARTY_AUTH_ERROR" in answer.reasons:
        advice = "check the APNs key and the bundle id in the Firebase console"
        return Refused(f"{advice}: FCM answered {answer}", Scope.DEVICE)  # Android devices are not affected.
    is_malformed_token = "INVALID_ARGUMENT" in answer.reasons and "registration token" in str(answer)
    is_malformed_token |= not {"message.token", "message.fid"}.isdisjoint(answer.invalid_fields)
    if apple_error is Gone or "UNREGISTERED" in answer.reasons or is_malformed_token:
        return Gone(started, str(answer))
    if apple_error is Later:
        return Later(f"FCM answered {answer}")
    if answer.status in (400, 413):
        return Bury(f"FCM answered {answer}")
    if "SENDER_ID_MISMATCH" in answer.reasons:
        return Mismatch(f"check that PUSH_FCM_ACCOUNT is of the Firebase project of the app: FCM answered {answer}")
    return Refused(f"check PUSH_FCM_ACCOUNT and its Firebase project: FCM answered {answer}", Scope.SERVICE)


def build_message(address: str, push: DevicePush, lifetime: int) -> dict[str, Any]:
    """Returns the FCM message for one device. An ``address`` with a colon is a registration token; any other is an
    installation id, which replaces those tokens."""
    target = {"token" if ":" in address else "fid": address}
    apple = {"headers": apns.headers(push, lifetime), "payload": apns.payload(push)}
    notification = push.notification
    if notification is None:
        # Google reserves high priority for messages that the user sees at once.
        android = {"priority": "normal", "ttl": f"{lifetime}s"}
        return {**target, "data": {"withdraw": push.id}, "android": android, "apns": apple}
    badge = {} if notification.badge is None else {"notification_count": notification.badge}
    return {
        **target,
        "notification": {"title": notification.title, "body": notification.body},
        "data": {**notification.data, "url": notification.url},
        "android": {
            "priority": "high",
            "ttl": f"{lifetime}s",
            "collapse_key": push.id,
            "notification": {"tag": push.id, **badge},
        },
        "apns": apple,
    }
