"""Creates and verifies signed addresses that identify an object of your application and cannot be guessed.

The local part is a number in base 36, because some mail clients change the case of letters. Its bytes are a length
byte, the signature, the user's key and the object's key. The length byte holds the lengths of both keys, with 15
standing for the 16 bytes of a UUID. So two UUIDs fit into the 64 characters that a mail server must accept."""

import re
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db.models import Model
from django.utils.crypto import constant_time_compare, salted_hmac
from django.utils.http import int_to_base36

from postroom.django.toolkit import has_users_per_tenant, is_per_tenant, selected_schema

MAX_LOCAL_PART_LENGTH = 64
SIGNATURE_BYTES = 8  # far too many to guess by sending mails

_SALT = "postroom.processors.inbound_mail.addresses"


@dataclass(frozen=True)
class Target:
    """What an address identifies: the model and primary key of an object, and the primary key of a user or None. For
    a ``bounce_address``, ``model`` is "" and ``key`` is None."""

    model: str  # "shop.Order"
    key: int | UUID | None
    user: int | UUID | None

    @property
    def order_key(self) -> str:
        """The key of ``order_by``, which all addresses of one object share. A bounce address has its user's."""
        if not self.model:
            return f"bounce {self.user}"
        return f"{self.model} {self.key}"


def address_for(target: Model, user: Any = None) -> str:
    """Returns the address for mails about ``target``, such as "2f9k…@reply.example.com". The same arguments always
    give the same address.

    Pass ``user`` if only that user is given the address, for example in a notification. Mails to it from the user's
    own address are then attributed to the user.

    Both primary keys must be integers or UUIDs. Raises ValueError for other keys, and ImproperlyConfigured if a
    setting is missing, or if the object or the user is in a tenant's schema."""
    model = target._meta.label
    if model not in receivers():
        raise ImproperlyConfigured(
            f"INBOUND_MAIL has no function for mails about {model}: add it, such as "
            f'{{"{model}": "{target._meta.app_label}.replies.receive"}}'
        )
    return _build_address(model, target.pk, None if user is None else user.pk)


def bounce_address(user: Any) -> str:
    """Returns the envelope sender for mails to ``user``, to which mail servers report that the user's address does
    not exist.

    It differs from the reply address, because others can see that one and could send false bounces to it. Raises what
    ``address_for`` raises."""
    return _build_address("", None, user.pk)


def read(address: str) -> Target | None:
    """Returns what the address identifies, or None if neither ``address_for`` nor ``bounce_address`` created it."""
    text = address.rpartition("@")[0].lower()
    if not re.fullmatch(rf"[1-9a-z][0-9a-z]{{0,{MAX_LOCAL_PART_LENGTH - 1}}}", text):
        return None
    number = int(text, 36)
    packed = number.to_bytes((number.bit_length() + 7) // 8)
    signature = packed[1 : 1 + SIGNATURE_BYTES]
    keys = packed[:1] + packed[1 + SIGNATURE_BYTES :]
    for model in ("", *receivers()):
        for secret in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS):
            if constant_time_compare(signature, _signature(model, keys, secret)):
                return _decode_target(model, keys)
    return None


def _build_address(model: str, key: Any, user: Any) -> str:
    domain = getattr(settings, "INBOUND_MAIL_DOMAIN", None)
    if not domain:
        raise ImproperlyConfigured(
            'set INBOUND_MAIL_DOMAIN, such as "reply.example.com": the domain whose mails come to this application'
        )
    _refuse_tenants_rows(model, user)
    object_key = _encode_key(key)
    user_key = _encode_key(user)
    keys = bytes([min(len(object_key), 15) << 4 | min(len(user_key), 15)]) + user_key + object_key
    number = int.from_bytes(keys[:1] + _signature(model, keys, settings.SECRET_KEY) + keys[1:])
    return f"{int_to_base36(number)}@{domain}"


def _refuse_tenants_rows(model: str, user: Any) -> None:
    """Raises ImproperlyConfigured if a key is that of a row in a tenant's schema, which an address does not name."""
    if not (schema := selected_schema()):
        return
    is_tenants_object = bool(model) and is_per_tenant(model.partition(".")[0])
    is_tenants_user = user is not None and has_users_per_tenant()
    if is_tenants_object or is_tenants_user:
        raise ImproperlyConfigured(
            f"an address cannot stand for {model if is_tenants_object else 'a user'} in the schema {schema!r}, "
            "because incoming mails are received in the public one. Use an object of an app that is only in "
            "SHARED_APPS, which may name the tenant and its row"
        )


def receivers() -> dict[str, str]:
    """Returns the dotted paths in INBOUND_MAIL, keyed by the canonical labels of their models."""
    return {apps.get_model(label)._meta.label: path for label, path in getattr(settings, "INBOUND_MAIL", {}).items()}


def _signature(model: str, keys: bytes, secret: str) -> bytes:
    text = f"{model} {keys.hex()}"
    return salted_hmac(_SALT, text, secret, algorithm="sha256").digest()[:SIGNATURE_BYTES]


def _encode_key(key: Any) -> bytes:
    """Encodes a primary key: None as no bytes, a UUID as 16, and a non-negative integer as up to 8. Raises ValueError
    for any other key."""
    if key is None:
        return b""
    if isinstance(key, UUID):
        return key.bytes
    if isinstance(key, int) and 0 <= key < 1 << 64:
        return key.to_bytes(max(1, (key.bit_length() + 7) // 8))
    raise ValueError(f"an address can hold a whole number or a UUID as key, and not {key!r}")


def _decode_target(model: str, keys: bytes) -> Target:
    """Returns the Target for ``keys``, which consists of the length byte, the user's key and the object's key."""
    size = keys[0] & 15
    end = 1 + (16 if size == 15 else size)
    return Target(model, _decode_key(keys[end:]), _decode_key(keys[1:end]))


def _decode_key(packed: bytes) -> int | UUID | None:
    if len(packed) == 16:
        return UUID(bytes=packed)
    return int.from_bytes(packed) if packed else None
