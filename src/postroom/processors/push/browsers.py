"""Web Push: the protocol (RFC 8030), and the encryption that lets only the browser read a notification (RFC 8291)."""

import json
import os
import time
from urllib.parse import urlsplit

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from django.utils.http import urlsafe_base64_decode

from postroom import Bury

from .answers import Gone, Mismatch, Refused, Scope
from .client import PushClient
from .devices import check_endpoint
from .models import Device
from .queues import DevicePush
from .signing import authorization, public_key_bytes


class Browsers:
    """Sends notifications to browsers by Web Push."""

    def __init__(self, client: PushClient) -> None:
        self._client = client

    async def send(self, device: Device, push: DevicePush, lifetime: int) -> None:
        """Encrypts a notification and sends it to the browser's push service, which stores it for ``lifetime``
        seconds if the browser is offline. Raises Gone, Refused, Bury, and what ``PushClient.post`` raises."""
        assert push.notification is not None
        notification = push.notification
        content = {
            "title": notification.title,
            "body": notification.body,
            "url": notification.url,
            "tag": notification.tag,
            "sent": push.sent,
        }
        if notification.badge is not None:
            content["badge"] = notification.badge
        if notification.data:
            content["data"] = notification.data
        started = time.time()
        signature = authorization(device.address, device.server_key)
        if signature is None:
            advice = "check PUSH_VAPID_KEY, SECRET_KEY and SECRET_KEY_FALLBACKS"
            raise Refused(f"{advice}: none has the key that the browser has subscribed to", Scope.DEVICE)
        try:
            check_endpoint(device.address)  # again, because the setting may have changed
        except ValueError as error:
            raise Refused(str(error), Scope.DEVICE) from error
        try:
            receiver, auth = map(urlsafe_base64_decode, (device.public_key, device.auth))
            body = encrypt(json.dumps(content, ensure_ascii=False).encode(), receiver, auth)
        except ValueError as error:  # The browser's keys are invalid.
            raise Gone(started, str(error)) from error
        headers = {
            "Authorization": signature,
            "Content-Encoding": "aes128gcm",
            "Content-Type": "application/octet-stream",
            "TTL": str(lifetime),
            "Topic": push.id,
            "Urgency": "high",
        }
        answer = await self._client.post(device.address, headers, body)
        if answer.status in (404, 410):
            raise Gone(started, str(answer))
        service = urlsplit(device.address).netloc
        if "VapidPkHashMismatch" in answer.reasons:  # Apple sends this with the status 400.
            raise Mismatch(f"check PUSH_VAPID_KEY: {service} answered {answer}")
        if answer.status in (401, 403) or "BadVapidPublicKey" in answer.reasons:
            raise Refused(f"check PUSH_CONTACT and PUSH_VAPID_KEY: {service} answered {answer}")
        if answer.status >= 300:
            raise Bury(f"{service} answered {answer}")


def encrypt(content: bytes, receiver: bytes, auth: bytes) -> bytes:
    """Returns the request body with ``content`` encrypted as RFC 8291 specifies. ``receiver`` and ``auth`` are the
    subscription's public key and authentication secret. Raises ValueError if ``receiver`` is not a public key."""
    salt = os.urandom(16)
    sender = ec.generate_private_key(ec.SECP256R1())
    sender_key = public_key_bytes(sender)
    shared_secret = sender.exchange(ec.ECDH(), ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), receiver))
    secret = HKDF(SHA256(), 32, auth, b"WebPush: info\0" + receiver + sender_key).derive(shared_secret)
    key = HKDF(SHA256(), 16, salt, b"Content-Encoding: aes128gcm\0").derive(secret)
    nonce = HKDF(SHA256(), 12, salt, b"Content-Encoding: nonce\0").derive(secret)
    # RFC 8188: the header has the salt, the record size and our key. The byte 2 ends the last record.
    header = salt + (4096).to_bytes(4) + bytes([len(sender_key)]) + sender_key
    return header + AESGCM(key).encrypt(nonce, content + b"\x02", None)
