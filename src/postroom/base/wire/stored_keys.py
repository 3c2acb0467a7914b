"""Reads keys from the payloads of waiting events, which were published before their queue had its present options.

A consumer has none of the application's types. So a ``KeySource`` tells it enough about a key's fields to arrive at
the key that a publisher would compute. ``KeyRules.fields`` has the sources as texts.
"""

from collections.abc import Iterable, Mapping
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
from .tenants import NO_TENANT, Tenant, tenant_of

WHOLE_PAYLOAD: Final = "."
"""The name of the field that is the payload itself, as for a flow with one parameter."""

ENCRYPTED: Final = "encrypted"
PARSED_TYPES: Final[dict[str, type]] = {cls.__name__: cls for cls in (UUID, datetime, time, timedelta, Decimal)}
"""The types whose values have several spellings in JSON."""

_KEY_HEADERS: Final = (h.KEY, h.FAIR_KEY, h.LIMIT_KEY, h.UNIQUE_BY, h.UNIQUE_KEY)
_ORIGIN_HEADERS: Final = {h.KEY: h.ORDER_BY, h.FAIR_KEY: h.FAIR_BY, h.LIMIT_KEY: h.LIMIT_BY}
_split_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class KeyType(Struct, frozen=True, omit_defaults=True):
    """Describes how to convert a field's JSON to the value from which a publisher computes the key.

    Attributes:
        name: ``ENCRYPTED``, a key of ``PARSED_TYPES``, or an empty string.
        items: The types of a tuple's items.
        members: The keys for an enum's values, where they differ from the values' texts.
    """

    name: str = ""
    items: tuple[KeyType, ...] = ()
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
    """A field of the payload that is part of a key.

    Attributes:
        names: The names under which the JSON may have the field. The last one is the declared name.
        type: How its JSON is converted.
        default: Its default as JSON, or an empty string if it has none.
    """

    names: tuple[str, ...]
    type: KeyType = KeyType()
    default: str = ""

    def read(self, body: bytes) -> Any:
        """Returns the field's value. Raises ValueError, RecursionError and SettingsError."""
        field_json: bytes | msgspec.Raw = body
        if self.names != (WHOLE_PAYLOAD,):
            fields = _split_fields(body)
            values = (fields[name] for name in self.names if name in fields)
            field_json = next(values, self.default.encode())
        data = msgspec.json.decode(field_json)
        if encryption.MARKER in bytes(field_json):
            data = encryption.with_secret_objects(data)
        return self.type.read(data)


class KeySource(Struct, frozen=True, omit_defaults=True, dict=True):
    """Describes how to read one key from a payload.

    Attributes:
        fields: The fields that make up the key.
        label: The name of a unique key.
        version: The only version of the payload that is read, or 0 for all versions.
        secret_prefix: How a key begins that is derived from the present encryption keys. Any other is read again.
    """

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
            if len(values) == 1:
                return key_of(values[0])
            return key_of(values)
        except NoKey, msgspec.DecodeError, ValueError, RecursionError, SettingsError, ImportError:
            return None


def entry_name(header: str, job: str) -> str:
    """Returns the name in ``KeyRules.fields`` of a header's source, for one job of a shared queue or for all."""
    return f"{header} {job}" if job else header


def labelled_key(label: str, key: str) -> str:
    """Returns the header ``UNIQUE_KEY`` for a key."""
    return bounded_key(f"{label}={key}")


def add_tenant_to_unique_key(headers: Headers, former: Tenant = NO_TENANT) -> None:
    """Gives each tenant its own line, and so its own debounce and retries. A key that ``limit_by`` counts stays.
    ``former`` is the tenant that has been added before."""
    if h.UNIQUE_KEY in headers:
        header = h.UNIQUE_KEY
    elif h.UNIQUE_BY in headers and h.LIMIT_BY not in headers:
        header = h.LIMIT_KEY
    else:
        return
    tenant = tenant_of(headers)
    if tenant != former:
        headers[header] = bounded_key(h.text(headers, header).removesuffix(former.key_suffix) + tenant.key_suffix)


def describe_source(text: str | None) -> str:
    """Returns the names of a source's fields as the declaration has them, and the prefix of its secret keys."""
    if text is None:
        return ""
    source = _parse_source(text)
    return f"{source.name} {source.secret_prefix}".rstrip()


def lacks_keys(sources: Mapping[str, str], headers: Headers) -> bool:
    """Returns whether one of an event's keys is missing or outdated, and must be read from its payload."""
    # This runs twice for each event of a queue with keys, so it skips the headers that can have no source.
    candidates: Iterable[str] = sources
    if sources and h.NAME in headers:
        candidates = _KEY_HEADERS  # The event's job may have sources of its own.
    for header in candidates:  # noqa: SIM110 - A generator is slower.
        if header in _KEY_HEADERS and _source_to_read(sources, header, headers):
            return True
    return False


def with_keys(sources: Mapping[str, str], headers: Headers, body: bytes) -> Headers:
    """Returns the headers with the missing and outdated keys that the payload has."""
    new_headers = dict(headers)
    for header in _KEY_HEADERS:
        source = _source_to_read(sources, header, new_headers)
        if source is None:
            continue
        key = source.read(body)
        if key is None:
            continue
        if header == h.UNIQUE_KEY:
            new_headers[header] = labelled_key(source.label, key)
        elif header == h.UNIQUE_BY:
            new_headers.pop(h.UNIQUE_KEY, None)
            new_headers |= {h.UNIQUE_BY: source.label, h.LIMIT_KEY: key}
        else:
            new_headers |= {header: key, _ORIGIN_HEADERS[header]: source.name}
        if header == h.LIMIT_KEY:
            new_headers.pop(h.UNIQUE_BY, None)  # It would merge the events that have this limit key.
    return new_headers


def _source_to_read(sources: Mapping[str, str], header: str, headers: Headers) -> KeySource | None:
    """Returns the source of a header if the event lacks that header, or has it from other options."""
    text = sources.get(header)
    if h.NAME in headers:
        text = sources.get(entry_name(header, h.name_of(headers)), text)
    if text is None:
        return None
    if header == h.KEY and h.REPLY_TO in headers:  # A request has no place in an order.
        return None
    source = _parse_source(text)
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
    if is_current:
        return None
    if source.version and source.version != h.number(headers, h.VERSION, 1):
        return None
    return source


@lru_cache(10_000)
def _parse_source(text: str) -> KeySource:
    if text.startswith("{"):
        return msgspec.json.decode(text, type=KeySource)
    return KeySource((KeyField((text,)),))
