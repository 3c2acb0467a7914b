"""Authenticates requests to the push services, with JSON Web Tokens (RFC 7519) and with the VAPID key (RFC 8292) that
browsers subscribe to.

Each browser moves to a new key at its next visit. Setting PUSH_VAPID_KEY for the first time loses no subscription,
but changing it suspends each one until that visit.
"""

import json
import time
from collections.abc import Iterator
from email.utils import parseaddr
from functools import cache, lru_cache
from typing import Any
from urllib.parse import urlsplit

from django.conf import settings
from django.utils.crypto import salted_hmac
from django.utils.http import urlsafe_base64_decode, urlsafe_base64_encode

try:
    from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
    from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"notifications need further packages: pip install 'postroom[push]' ({error})", name=error.name
    ) from None

Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


def encode_jwt(claims: dict[str, Any], key: Key, **header: str) -> str:
    """Returns a JSON Web Token with these claims and extra header fields, signed with RS256 for an RSA key and ES256
    otherwise."""
    algorithm = "RS256" if isinstance(key, rsa.RSAPrivateKey) else "ES256"
    parts = ({"typ": "JWT", "alg": algorithm, **header}, claims)
    text = ".".join(urlsafe_base64_encode(json.dumps(part).encode()) for part in parts)
    return f"{text}.{urlsafe_base64_encode(_signature(text.encode(), key))}"


def _signature(text: bytes, key: Key) -> bytes:
    if isinstance(key, rsa.RSAPrivateKey):
        return key.sign(text, padding.PKCS1v15(), SHA256())
    numbers = decode_dss_signature(key.sign(text, ec.ECDSA(SHA256())))
    return b"".join(number.to_bytes(32) for number in numbers)


@cache
def read_key(pem: bytes) -> Key:
    """Parses a private key in PEM format. Raises ValueError unless it is an elliptic curve or RSA key. The result is
    cached, because validating an RSA key is slow."""
    key = load_pem_private_key(pem, password=None)
    if not isinstance(key, Key):
        raise ValueError("this key has the wrong type")
    return key


P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""The order of the curve P-256. Every private key is smaller."""

HALF_DAY = 12 * 3600


def public_key() -> str:
    """Returns the VAPID public key, which browsers subscribe to, in base64url."""
    return _public_key_of(next(_private_keys()))


def authorization(endpoint: str, server_key: str) -> str | None:
    """Returns the Authorization header for a Web Push request to an endpoint that has subscribed to the public key
    ``server_key``. Returns None if the settings no longer have its private key."""
    key = next((private_key for private_key in _private_keys() if _public_key_of(private_key) == server_key), None)
    if key is None:
        return None
    contact = getattr(settings, "PUSH_CONTACT", None) or f"mailto:{parseaddr(settings.DEFAULT_FROM_EMAIL)[1]}"
    return _vapid_header(urlsplit(endpoint).netloc, contact, key, int(time.time()) // HALF_DAY)


def public_key_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Returns the key's public key as an uncompressed point, the format that browsers and push services expect."""
    return key.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)


@lru_cache(maxsize=100)
def _vapid_header(host: str, contact: str, key: str, half_day: int) -> str:
    """Returns the VAPID Authorization header, which is cached for the 12-hour period number ``half_day``. The token
    expires 11 hours after that period, because services accept at most 24 hours."""
    claims = {"aud": f"https://{host}", "exp": (half_day + 2) * HALF_DAY - 3600, "sub": contact}
    return f"vapid t={encode_jwt(claims, _decode_private_key(key))}, k={_public_key_of(key)}"


def _private_keys() -> Iterator[str]:
    """Yields the VAPID private keys in base64url, beginning with the one for new subscriptions: PUSH_VAPID_KEY if it
    is set, and then keys derived from SECRET_KEY and its fallbacks, so that no setup is needed."""
    if configured_key := getattr(settings, "PUSH_VAPID_KEY", None):
        yield str(configured_key)
    for secret in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS):
        number = int.from_bytes(salted_hmac("postroom.processors.push", "", secret, algorithm="sha512").digest())
        yield urlsafe_base64_encode((number % (P256_ORDER - 1) + 1).to_bytes(32))


def _public_key_of(key: str) -> str:
    return urlsafe_base64_encode(public_key_bytes(_decode_private_key(key)))


@lru_cache(maxsize=16)
def _decode_private_key(key: str) -> ec.EllipticCurvePrivateKey:
    return ec.derive_private_key(int.from_bytes(urlsafe_base64_decode(key)), ec.SECP256R1())
