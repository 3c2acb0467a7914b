"""Encrypts the secrets in JSON.

A secret is stored as the object ``{"postroom-secret": TOKEN}``. No text can be mistaken for it. The token is
Fernet's, and holds the JSON ``[type, value]``.
"""

import re
import sys
import traceback
from collections.abc import Callable
from functools import lru_cache, wraps
from typing import Any, Final
lazy import base64
lazy import hmac

import msgspec
lazy import pydantic
lazy from cryptography.fernet import Fernet, InvalidToken, MultiFernet

from postroom.base.masking import MASK, job_secrets
from postroom.base.signals import NeedsNewerCode
from postroom.errors import SettingsError

from .hidden_arguments import without_hidden_arguments
from .records import attributes_of
from .secret import SET_A_KEY, Secret, is_masked, is_secret_type, mask_content_in_errors

FIELD: Final = "postroom-secret"
MARKER: Final = b'"postroom-secret":'
"""Occurs in any JSON that has an encrypted secret."""

_ENCRYPTED: Final = re.compile(rb'\{\s*"postroom-secret":\s*"[\w=-]*(?:"\s*\}?|\Z)')
"""Matches a stored secret, even if the JSON is cut off within it."""
_TOKEN: Final = re.compile(rb'\{\s*"postroom-secret":\s*"([^"\\]*)"\s*\}')
"""Matches a complete stored secret, and captures its token."""
_SCALARS: Final = (str, int, float, bool, type(None))
_decode_kind_and_value: Final = msgspec.json.Decoder(tuple[str, msgspec.Raw]).decode

_key_source: Callable[[], tuple[str, ...]] = tuple


class UnknownKey(NeedsNewerCode, SettingsError):
    """None of the keys decrypts a secret. Its event waits, because a deploy may bring the key."""


class MissingKey(ValueError):
    """A secret is to be stored, and there is no key."""


def clears_frames[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorates a function that handles the values of secrets. When an error leaves it, the variables of its frame
    and of all frames below are cleared, because tools such as Sentry report them. Its arguments stay visible."""

    @wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        outer_error = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            _clear_frames(error, outer_error)
            raise

    return wrapper


def _clear_frames(error: BaseException, outer_error: BaseException | None) -> None:
    """Clears the frames of an error and of its causes, up to ``outer_error``, which the caller was already
    handling."""
    chain = [error]
    for link in chain:
        traceback.clear_frames(link.__traceback__)
        if link.__suppress_context__:
            link.__context__ = None  # A validation error has its input.
        for cause in (link.__cause__, link.__context__):
            if cause is not None and cause is not outer_error and cause not in chain:
                chain.append(cause)


def read_keys_from(source: Callable[[], tuple[str, ...]]) -> None:
    """Sets the function that returns the setting ``encryption_keys``."""
    global _key_source
    _key_source = source


def has_key() -> bool:
    return bool(_key_source())


@lru_cache(8)
def _cipher(keys: tuple[str, ...]) -> Any:
    return MultiFernet([Fernet(key) for key in keys])


def digest(data: bytes) -> str:
    """Returns an HMAC of the data. It is derived from the last key, which stays the same when a new one is added."""
    derived_key = hmac.digest(base64.urlsafe_b64decode(_key_source()[-1]), b"postroom digest", "sha256")
    return hmac.digest(derived_key, data, "sha256").hex()


@clears_frames
def encrypt_secret(secret: Any, to_json: Callable[[Any], bytes]) -> dict[str, str]:
    """Returns the stored form of a secret. Raises MissingKey."""
    if not has_key():
        raise MissingKey(f"a secret cannot be stored without a key: {SET_A_KEY}")
    value = secret.get_secret_value()
    if isinstance(value, bytes):
        kind = "SecretBytes"
    elif isinstance(value, str) and not isinstance(secret, Secret):
        kind = "SecretStr"
    else:
        kind = "Secret"
    token = _cipher(_key_source()).encrypt(to_json([kind, value]))
    return {FIELD: token.decode()}


def encrypt_fields(value: Any, data: Any, to_json: Callable[[Any], bytes]) -> Any:
    """Returns ``data``, the parsed JSON that pydantic has dumped for ``value``, with its secrets encrypted. One that
    has arrived as asterisks stays so. Raises MissingKey."""
    if is_secret_type(type(value)):
        return data if is_masked(value) else encrypt_secret(value, to_json)
    if getattr(value, "__pydantic_root_model__", False):
        return encrypt_fields(value.root, data, to_json)
    if isinstance(value, dict) and isinstance(data, dict) and len(value) == len(data):
        return {key: encrypt_fields(item, data[key], to_json) for key, item in zip(data, value.values(), strict=True)}
    if isinstance(value, list | tuple | set | frozenset) and isinstance(data, list) and len(value) == len(data):
        return [encrypt_fields(item, item_data, to_json) for item, item_data in zip(value, data, strict=True)]
    if isinstance(data, dict):
        model_fields = getattr(type(value), "model_fields", {})
        for name, field in attributes_of(value).items():
            key: str | None = name
            if name not in data:
                key = getattr(model_fields.get(name), "serialization_alias", None)
            if key in data:
                data[key] = encrypt_fields(field, data[key], to_json)
    return data


def with_plain_values(body: bytes) -> bytes:
    """Returns JSON with the value of each secret in the place of its token. Raises UnknownKey."""

    def decrypt_value(match: re.Match[bytes]) -> bytes:
        _, value = _decode_kind_and_value(_decrypt(match[1].decode()))
        return bytes(value)

    return _TOKEN.sub(decrypt_value, body)


def has_secret_bytes(body: bytes) -> bool:
    """Returns whether a secret in this JSON holds bytes, which ``with_plain_values`` can only give as base64."""
    for token in _TOKEN.findall(body):
        kind, _ = _decode_kind_and_value(_decrypt(token.decode()))
        if kind == "SecretBytes":
            return True
    return False


@clears_frames
def with_secret_objects(data: Any) -> Any:
    """Returns parsed JSON with a secret in the place of each token. Raises UnknownKey."""
    return with_secrets_inserted(data, None)


def are_secrets(data: Any, decoded: Any) -> bool:
    """Returns whether each token in the parsed JSON ``data`` is known to have become a secret in ``decoded``."""
    if _is_token(data):
        return _is_complete_secret(decoded)
    return all(are_secrets(data[key], part) for key, part in _counterparts(data, decoded).items())


def with_secrets_inserted(data: Any, decoded: Any) -> Any:
    """Returns parsed JSON with a secret in the place of each token. Its other parts are taken from ``decoded``, to
    which it was decoded, so that they keep their types when they are validated again. Raises UnknownKey."""
    if _is_token(data):
        if _is_complete_secret(decoded):
            return decoded
        kind, value = msgspec.json.decode(_decrypt(data[FIELD]))
        if kind == "SecretBytes":
            value = base64.b64decode(value)
        return _secret_object(kind, value)
    if type(decoded) not in _SCALARS and not _has_tokens(data):
        return decoded
    parts = {key: with_secrets_inserted(data[key], part) for key, part in _counterparts(data, decoded).items()}
    if isinstance(data, list):
        return list(parts.values())
    if isinstance(data, dict):
        return parts
    return data


def _counterparts(data: Any, decoded: Any) -> dict[Any, Any]:
    """Returns what each item of a JSON array or object has become, by its index or key. It is None if unknown."""
    if getattr(decoded, "__pydantic_root_model__", False):
        return _counterparts(data, decoded.root)
    if isinstance(data, list):
        if isinstance(decoded, list | tuple) and len(decoded) == len(data):
            return dict(enumerate(decoded))
        return dict.fromkeys(range(len(data)))
    if not isinstance(data, dict):
        return {}
    if isinstance(decoded, dict):
        fields = {str(key): item for key, item in decoded.items()}
    else:
        fields = attributes_of(decoded)
    return {key: fields.get(key) for key in data}


def _is_complete_secret(decoded: Any) -> bool:
    """Returns whether a decoded value is a secret with its real value. One with bytes may still hold base64."""
    if getattr(decoded, "__pydantic_root_model__", False):
        return _is_complete_secret(decoded.root)
    return is_secret_type(type(decoded)) and not isinstance(decoded.get_secret_value(), bytes)


def _has_tokens(data: Any) -> bool:
    if isinstance(data, dict):
        return _is_token(data) or any(map(_has_tokens, data.values()))
    return isinstance(data, list) and any(map(_has_tokens, data))


def _is_token(data: Any) -> bool:
    return isinstance(data, dict) and len(data) == 1 and isinstance(data.get(FIELD), str)


def _secret_object(kind: str, value: Any) -> Any:
    if isinstance(value, str) and (kind == "Secret" or "pydantic" not in sys.modules):
        return Secret(value)
    return getattr(pydantic, kind)(value)


def _decrypt(token: str) -> bytes:
    if not has_key():
        raise UnknownKey("a secret is encrypted, and this process has no key: add it to the setting encryption_keys")
    try:
        plaintext: bytes = _cipher(_key_source()).decrypt(token.encode())
    except InvalidToken:
        raise UnknownKey(
            "a secret is encrypted with a key that this process lacks: add it to the setting encryption_keys"
        ) from None
    if job_secrets.is_in_job():  # This comes before the validation, whose errors may quote the value.
        kind, value = msgspec.json.decode(plaintext)
        mask_content_in_errors([value, base64.b64decode(value)] if kind == "SecretBytes" else value)
    return plaintext


def masked_json(body: bytes) -> bytes:
    """Returns JSON with asterisks in the place of each secret, and without the arguments that Celery's
    ``argsrepr`` hides. For the secrets, the JSON may be cut off."""
    body = without_hidden_arguments(body)
    if MARKER not in body:
        return body
    return _ENCRYPTED.sub(b'"%b"' % MASK.encode(), body)
