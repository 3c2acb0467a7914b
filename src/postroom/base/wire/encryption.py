"""Encrypts the secrets in JSON.

A secret is stored as the object ``{"postroom-secret": TOKEN}``. No text can be mistaken for it, and release 0.4
refuses it instead of using the token as the value. The token is Fernet's, and holds the JSON ``[type, value]``.
"""

import base64
import re
import sys
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

import msgspec

from postroom.base.signals import NeedsNewerCode
from postroom.errors import SettingsError

from .secret import MASK, SET_A_KEY, Secret, attributes_of, is_masked, is_secret_type

FIELD: Final = "postroom-secret"
MARKER: Final = b'"postroom-secret":'
"""Occurs in any JSON that has an encrypted secret."""

_ENCRYPTED: Final = re.compile(rb'\{\s*"postroom-secret":\s*"[\w=-]*(?:"\s*\}?|\Z)')

_key_source: Callable[[], tuple[str, ...]] = tuple


class UnknownKey(NeedsNewerCode, SettingsError):
    """None of the keys decrypts a secret. Its event waits, because a deploy may bring the key."""


def read_keys_from(source: Callable[[], tuple[str, ...]]) -> None:
    """Sets the function that returns the setting ``encryption_keys``."""
    global _key_source
    _key_source = source


def has_key() -> bool:
    return bool(_key_source())


@lru_cache(8)
def _cipher(keys: tuple[str, ...]) -> Any:
    from cryptography.fernet import Fernet, MultiFernet

    return MultiFernet([Fernet(key) for key in keys])


def encrypted(secret: Any, to_json: Callable[[Any], bytes]) -> dict[str, str]:
    """Returns the stored form of a secret. Raises ValueError if there is no key."""
    if not has_key():
        raise ValueError(f"a secret cannot be stored without a key: {SET_A_KEY}")
    value = secret.get_secret_value()
    if isinstance(value, bytes):
        kind = "SecretBytes"
    else:
        kind = "SecretStr" if isinstance(value, str) and not isinstance(secret, Secret) else "Secret"
    return {FIELD: _cipher(_key_source()).encrypt(to_json([kind, value])).decode()}


def encrypt_fields(value: Any, data: Any, to_json: Callable[[Any], bytes]) -> Any:
    """Returns ``data``, the parsed JSON that pydantic has dumped for ``value``, with its secrets encrypted. Without a
    key, pydantic's own secrets stay as it has dumped them."""
    if is_secret_type(type(value)):
        can_encrypt = isinstance(value, Secret) or (has_key() and not is_masked(value))
        return encrypted(value, to_json) if can_encrypt else data
    if getattr(value, "__pydantic_root_model__", False):
        return encrypt_fields(value.root, data, to_json)
    if isinstance(value, dict) and isinstance(data, dict) and len(value) == len(data):
        return {key: encrypt_fields(item, data[key], to_json) for key, item in zip(data, value.values(), strict=True)}
    if isinstance(value, list | tuple | set | frozenset) and isinstance(data, list) and len(value) == len(data):
        return [encrypt_fields(item, dumped, to_json) for item, dumped in zip(value, data, strict=True)]
    if isinstance(data, dict):
        declared = getattr(type(value), "model_fields", {})
        for name, field in attributes_of(value).items():
            key = name if name in data else getattr(declared.get(name), "serialization_alias", None)
            if key in data:
                data[key] = encrypt_fields(field, data[key], to_json)
    return data


def with_plain_values(data: Any) -> Any:
    """Returns parsed JSON with the value of each secret in the place of its token. Raises UnknownKey."""
    return _replace_tokens(data, lambda kind, value: value)


def with_secret_objects(data: Any) -> Any:
    """Returns parsed JSON with a secret in the place of each token. Raises UnknownKey."""
    return _replace_tokens(data, _secret_object)


def is_exposed(data: Any, value: Any) -> bool:
    """Returns whether a token in the parsed JSON ``data`` has become something else than a secret in ``value``, to
    which that JSON was decoded."""
    if getattr(value, "__pydantic_root_model__", False):
        return is_exposed(data, value.root)
    if _is_token(data):
        return not is_secret_type(type(value))
    if isinstance(data, list) and isinstance(value, list | tuple | set | frozenset):
        return any(map(is_exposed, data, value))
    if not isinstance(data, dict):
        return False
    fields = {str(key): item for key, item in value.items()} if isinstance(value, dict) else attributes_of(value)
    return any(is_exposed(item, fields[key]) for key, item in data.items() if key in fields)


def _is_token(data: Any) -> bool:
    return isinstance(data, dict) and len(data) == 1 and isinstance(data.get(FIELD), str)


def _secret_object(kind: str, value: Any) -> Any:
    if isinstance(value, str) and (kind == "Secret" or "pydantic" not in sys.modules):
        return Secret(value)
    import pydantic

    return getattr(pydantic, kind)(value)


def _replace_tokens(data: Any, build: Callable[[str, Any], Any]) -> Any:
    if isinstance(data, list):
        return [_replace_tokens(item, build) for item in data]
    if not isinstance(data, dict):
        return data
    if _is_token(data):
        kind, value = msgspec.json.decode(_decrypt(data[FIELD]))
        return build(kind, base64.b64decode(value) if kind == "SecretBytes" else value)
    return {key: _replace_tokens(item, build) for key, item in data.items()}


def _decrypt(token: str) -> bytes:
    if not has_key():
        raise UnknownKey("a secret is encrypted, and this process has no key: add it to the setting encryption_keys")
    from cryptography.fernet import InvalidToken

    try:
        plain: bytes = _cipher(_key_source()).decrypt(token.encode())
    except InvalidToken:
        raise UnknownKey(
            "a secret is encrypted with a key that this process lacks: add it to the setting encryption_keys"
        ) from None
    return plain


def masked_json(body: bytes) -> bytes:
    """Returns JSON with asterisks in the place of each secret. The JSON may be cut off."""
    return _ENCRYPTED.sub(b'"%b"' % MASK.encode(), body) if MARKER in body else body
