"""Reads keys from the payloads of waiting events, which were published before their queue had its present options.

A consumer has none of the application's types. So a ``KeySource`` tells it enough about a key's fields to arrive at
the key that a publisher would compute. ``KeyRules.fields`` has the sources as texts, because a worker of release 0.5
drops what it does not know when it saves the rules.
"""

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, time, timedelta
from decimal import Decimal
from functools import cached_property, lru_cache
from itertools import cycle
from typing import Any, Final
from uuid import UUID

import msgspec
from msgspec import Struct

from postroom.errors import SettingsError

from . import encryption
from . import headers as h
from .key_text import NoKey, key_of
from .message import Headers, bounded_key
from .secret import Secret

WHOLE_PAYLOAD: Final = "."
"""The name of the field that is the payload itself, as for a flow with one parameter."""

ENCRYPTED: Final = "encrypted"
PARSED_TYPES: Final[dict[str, type]] = {cls.__name__: cls for cls in (UUID, datetime, time, timedelta, Decimal)}
"""The types whose values have several spellings in JSON."""

_KEY_HEADERS: Final = (h.KEY, h.FAIR_KEY, h.LIMIT_KEY, h.UNIQUE_BY, h.UNIQUE_KEY)
_ORIGIN_HEADERS: Final = {h.KEY: h.ORDER_BY, h.FAIR_KEY: h.FAIR_BY, h.LIMIT_KEY: h.LIMIT_BY}
_split_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class KeyType(Struct, frozen=True, omit_defaults=True):
    """How a JSON value becomes that of a key. ``name`` is ``ENCRYPTED``, one of ``PARSED_TYPES``, or empty. ``items``
    are the types in a tuple. ``members`` has the keys of an enum's values, where these are not the values' texts."""

    name: str = ""
    items: "tuple[KeyType, ...]" = ()
    members: dict[str, str] = {}

    def read(self, data: Any) -> Any:
        """Returns the value for parsed JSON, whose secrets are decrypted already."""
        if isinstance(data, list) and self.items:
            return [item_type.read(item) for item_type, item in zip(cycle(self.items), data)]
        if self.name == ENCRYPTED and isinstance(data, str):
            return Secret(data)
        if self.name in PARSED_TYPES:
            with suppress(msgspec.ValidationError):  # It may be another member of a union.
                return msgspec.convert(data, PARSED_TYPES[self.name])
        return self.members.get(str(data), data)


class KeyField(Struct, frozen=True, omit_defaults=True):
    """A field of a key. JSON may have it under any of the ``names``. ``default`` is JSON, or empty if there is
    none."""

    names: tuple[str, ...]
    type: KeyType = KeyType()
    default: str = ""

    def read(self, body: bytes) -> Any:
        """Returns the field's value. Raises ValueError, RecursionError and SettingsError."""
        stored: bytes | msgspec.Raw = body
        if self.names != (WHOLE_PAYLOAD,):
            fields = _split_fields(body)
            stored = next((fields[name] for name in self.names if name in fields), self.default.encode())
        data = msgspec.json.decode(stored)
        if encryption.MARKER in bytes(stored):
            data = encryption.with_secret_objects(data)
        return self.type.read(data)


class KeySource(Struct, frozen=True, omit_defaults=True, dict=True):
    """The fields of a key. ``label`` names a unique key. With a ``version``, other versions of the payload are not
    read. With a ``secret_prefix``, a key that lacks it is read again, because the encryption keys have changed."""

    fields: tuple[KeyField, ...]
    label: str = ""
    version: int = 0
    secret_prefix: str = ""

    @cached_property
    def name(self) -> str:
        """The names of the fields, as the declaration has them."""
        return ",".join(field.names[-1] for field in self.fields)

    def as_text(self) -> str:
        """Returns the source as JSON, or only the field's name if that says everything."""
        name = self.fields[0].names[0]
        if name.isidentifier() and self == _parse_source(name):
            return name
        return msgspec.json.encode(self).decode()

    def read(self, body: bytes) -> str | None:
        """Returns the key in a payload, or None if it has none that this process can read."""
        try:
            values = [field.read(body) for field in self.fields]
            return key_of(values[0] if len(values) == 1 else values)
        except (NoKey, msgspec.DecodeError, ValueError, RecursionError, SettingsError, ImportError):
            return None


def entry_name(header: str, job: str) -> str:
    """Returns the name in ``KeyRules.fields`` of a header's source, for one job of a shared queue or for all."""
    return f"{header} {job}" if job else header


def labelled_key(label: str, key: str) -> str:
    """Returns the header ``UNIQUE_KEY`` for a key."""
    return bounded_key(f"{label}={key}")


def describe_source(text: str | None) -> str:
    """Returns the names of a source's fields as the declaration has them, and the prefix of its secret keys."""
    if text is None:
        return ""
    source = _parse_source(text)
    return f"{source.name} {source.secret_prefix}".rstrip()


def lacks_keys(sources: Mapping[str, str], headers: Headers) -> bool:
    """It runs twice for each event of a queue with keys, so it skips the headers that have no source."""
    is_named = h.NAME in headers
    for header in _KEY_HEADERS if is_named and sources else sources:
        if (is_named or header in _KEY_HEADERS) and _source_to_read(sources, header, headers):
            return True
    return False


def with_keys(sources: Mapping[str, str], headers: Headers, body: bytes) -> Headers:
    """Returns the headers with the missing and outdated keys that the payload has."""
    completed = dict(headers)
    for header in _KEY_HEADERS:
        source = _source_to_read(sources, header, completed)
        if source is None or (key := source.read(body)) is None:
            continue
        if header == h.UNIQUE_KEY:
            completed[header] = labelled_key(source.label, key)
        elif header == h.UNIQUE_BY:
            completed.pop(h.UNIQUE_KEY, None)
            completed |= {h.UNIQUE_BY: source.label, h.LIMIT_KEY: key}
        else:
            completed |= {header: key, _ORIGIN_HEADERS[header]: source.name}
        if header == h.LIMIT_KEY:
            completed.pop(h.UNIQUE_BY, None)  # It would merge the events that have this limit key.
    return completed


def _source_to_read(sources: Mapping[str, str], header: str, headers: Headers) -> KeySource | None:
    """Returns the source of a header if the event lacks that header, or has it from other options."""
    text = sources.get(header)
    if h.NAME in headers:
        text = sources.get(entry_name(header, h.name_of(headers)), text)
    if text is None or (header == h.KEY and h.REPLY_TO in headers):  # A request has no place in an order.
        return None
    source = _parse_source(text)
    if source.version and source.version != h.number(headers, h.VERSION, 1):
        return None
    key = h.text(headers, header)
    if header == h.UNIQUE_BY:
        is_current = key == source.label
    elif header == h.UNIQUE_KEY:
        is_current = key.startswith(f"{source.label}={source.secret_prefix}")
    elif header == h.LIMIT_KEY and h.UNIQUE_BY in headers and h.UNIQUE_BY not in sources:
        is_current = False
    else:
        # Other programs, and releases up to 0.7, do not say where a key comes from. Their keys are kept.
        origin = headers.get(_ORIGIN_HEADERS[header], source.name)
        is_current = bool(key) and origin == source.name and key.startswith(source.secret_prefix)
    return None if is_current else source


@lru_cache(10_000)
def _parse_source(text: str) -> KeySource:
    if text.startswith("{"):
        return msgspec.json.decode(text, type=KeySource)
    return KeySource((KeyField((text,)),))
