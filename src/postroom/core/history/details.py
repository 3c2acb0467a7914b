"""What the history keeps of a job's call: its searchable fields, its payload and its headers."""

import re
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct

from postroom.base.masking import MASK
from postroom.base.settings import DetailLevel
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.message import Headers
from postroom.base.wire.stored_keys import WHOLE_PAYLOAD
from postroom.base.wire.tenants import tenant_of

from .attempt import MAX_VALUES, RecordedAttempt, storable, values_in

MAX_ID_FIELDS: Final = 20
MAX_ID_CALL_BYTES: Final = 500

_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_CALL_HEADERS: Final = (
    h.VERSION,
    h.CALL,
    h.CALL_DETAILS,
    h.URGENT,
    h.PRIORITY,
    h.TIMEOUT,
    h.HARD_TIMEOUT,
    *h.LOCALE,
    *h.TENANCY,
)
_PLAIN_ENVELOPE: Final = ("task", "args", "kwargs", "priority", "run_after")
"""The fields of a call of Django's tasks. Celery's calls also have headers and a canvas, which may be private."""
_TRACE_HEADERS: Final = ("traceparent", "tracestate", "baggage", "sentry-trace")
_RAW_MASK: Final = msgspec.Raw(msgspec.json.encode(MASK))
_split_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class DetailRule(Struct, frozen=True, omit_defaults=True):
    """What is kept of the attempts of one queue or job. A consumer applies it without the application's types.

    Attributes:
        level: Says which attempts keep their payload, log and traceback.
        paths: The fields that are searchable whatever their values are.
        finds_ids: Whether integer and UUID arguments are searchable too.
        key_headers: The headers whose keys a function has computed, each with the name to search it by.
        parameter: The name for a payload that is a single argument.
        has_envelope: Whether the payload has the arguments in its fields ``args`` and ``kwargs``.
        secret_fields: The fields whose types have secrets. It is None if secrets are kept as they were sent.
    """

    level: DetailLevel = DetailLevel.NOTHING
    paths: tuple[str, ...] = ()
    finds_ids: bool = False
    key_headers: dict[str, str] = {}
    parameter: str = WHOLE_PAYLOAD
    has_envelope: bool = False
    secret_fields: tuple[str, ...] | None = None

    @property
    def may_keep_all(self) -> bool:
        return self.level in (DetailLevel.FAILURES, DetailLevel.ALL)

    def keeps_all_of(self, attempt: RecordedAttempt) -> bool:
        """Returns whether this attempt keeps its payload, log and traceback."""
        return self.level is DetailLevel.ALL or (self.level is DetailLevel.FAILURES and attempt.has_failed)

    def has_only_ids(self, payload: Any, headers: Headers) -> bool:
        """Returns whether a call with these ``call_headers`` consists of ids and a tenant, which are kept anyway.
        To keep it whole then reveals nothing more, and lets it be run again."""
        if not self.finds_ids or headers.keys() - _CALL_HEADERS:
            return False
        if not isinstance(payload, dict):
            return _is_id(payload)
        if not self.has_envelope:
            return _are_named_ids(payload)
        if payload.keys() - _PLAIN_ENVELOPE:
            return False
        args = payload.get("args", [])
        return isinstance(args, list) and all(map(_is_id, args)) and _are_named_ids(payload.get("kwargs", {}))

    def without_secrets(self, body: bytes) -> bytes:
        """Returns the payload with asterisks for its secrets. That includes those which are not encrypted, because
        they were published before their field became a secret, or by another program."""
        if self.secret_fields is None:
            return body
        body = masked_json(body)
        if not self.secret_fields:
            return body
        if self.secret_fields == (WHOLE_PAYLOAD,):
            return bytes(_RAW_MASK) if _is_unmasked(body) else body
        try:
            fields = _split_fields(body)
        except msgspec.DecodeError, ValueError, RecursionError:
            return bytes(_RAW_MASK)
        masks = {name: _RAW_MASK for name in self.secret_fields if _is_unmasked(bytes(fields.get(name, b"null")))}
        return msgspec.json.encode(fields | masks) if masks else body

    def fields_of(self, body: bytes, headers: Headers) -> dict[str, list[str]]:
        """Returns the searchable values of an event, by path. ``body`` must be ``without_secrets``."""
        return self.fields_in(self.read(body), headers)

    def read(self, body: bytes) -> Any:
        """Returns the JSON data of a body, or ``UNSET`` if it is not JSON or this rule needs none of its values."""
        if not self.paths and not self.finds_ids:
            return UNSET
        try:
            return parse(body)
        except BadBody:
            return UNSET

    def fields_in(self, payload: Any, headers: Headers) -> dict[str, list[str]]:
        """Does what ``fields_of`` does, for the result of ``read``."""
        if payload is UNSET:
            return {}
        fields = dict(islice(self._find_ids(payload), MAX_ID_FIELDS)) if self.finds_ids else {}
        for path, values in values_in(payload, self.paths).items():
            fields[self.parameter if path == WHOLE_PAYLOAD else path] = values
        for header, name in self.key_headers.items():
            key = storable(h.text(headers, header).removesuffix(tenant_of(headers).key_suffix))
            if header == h.UNIQUE_KEY:
                _, _, key = key.partition("=")
            if key and key not in fields.setdefault(name, []):
                fields[name].append(key)
        return fields

    def _find_ids(self, payload: Any) -> Iterator[tuple[str, list[str]]]:
        for path, argument in self._arguments_in(payload):
            items = argument[:MAX_VALUES] if isinstance(argument, list) else (argument,)
            ids = [str(item) for item in items if _is_id(item)]
            if ids:
                yield path, ids

    def _arguments_in(self, payload: Any) -> Iterator[tuple[str, Any]]:
        if not isinstance(payload, dict):
            yield self.parameter, payload
            return
        keywords: object = payload
        prefix = ""
        if self.has_envelope:
            yield "args", payload.get("args")
            keywords = payload.get("kwargs")
            prefix = "kwargs."
        if isinstance(keywords, dict):
            for name, argument in keywords.items():
                if name.isidentifier():  # Any other key is data, such as an address.
                    yield prefix + name, argument


NO_DETAILS: Final = DetailRule()
OTHER_EVENTS: Final = ""
"""Among a queue's rules by job, the key of the rule for each event that has none of its own."""


def call_headers(headers: Headers) -> Headers:
    """Returns the headers with which the same call can be enqueued again: the application's own and those that
    describe the call, but none of one delivery or trace."""
    return {
        storable(name): storable(value) if isinstance(value, str) else value
        for name, value in headers.items()
        if name in _CALL_HEADERS or not (name.startswith((h.PREFIX, "x-")) or name in _TRACE_HEADERS)
    }


def _is_id(value: object) -> bool:
    return type(value) is int or (isinstance(value, str) and _UUID.fullmatch(value) is not None)


def _are_named_ids(arguments: object) -> bool:
    return isinstance(arguments, dict) and all(
        name.isidentifier() and _is_id(argument) for name, argument in arguments.items()
    )


def _is_unmasked(json: bytes) -> bool:
    return json != b"null" and bytes(_RAW_MASK) not in json
