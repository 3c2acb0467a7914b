"""Describes a call of a step, so that a replay can tell whether a checkpoint belongs to it.

A checkpoint's ``source`` has four lines: an import path and a hash of the arguments, the function's identity, the
shape of the result, and ``Details``. An earlier version wrote only the first line, with another hash.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.wire.codec import is_pydantic


class Details(Struct, frozen=True, omit_defaults=True):
    """``fields`` has a hash for each field of the arguments, by its path. ``findable``: the function could be found
    at its location. For a parallel step, ``seed`` is part of its events' ids, and ``children`` is their queue if that
    has a flow."""

    fields: dict[str, str] = {}
    findable: bool = False
    seed: str = ""
    children: str = ""


class Source(Struct, frozen=True):
    """A parsed ``source``. ``identity`` is None if an earlier version has written it."""

    path: str
    digest: str
    identity: str | None = None
    shape: str = ""
    details: str = ""

    def text(self) -> str:
        return f"{self.path} {self.digest}\n{self.identity}\n{self.shape}\n{self.details}"

    @property
    def location(self) -> str:
        return self.path if self.identity is None else self.identity.partition(" ")[0]


def source_in(text: str) -> Source:
    head, *rest = text.split("\n")
    path, _, digest = head.partition(" ")
    return Source(path, digest, *rest)


def details_in(text: str) -> Details:
    return msgspec.json.decode(source_in(text).details or "{}", type=Details)


def _hash(data: bytes, size: int = 12) -> str:
    return blake2b(data, digest_size=size).hexdigest()


def _type_name(value: Any) -> str:
    return type(value).__qualname__


def _stand_in(value: Any) -> Any:
    """Returns what is hashed for a value that is not JSON: the given fields of a pydantic model, or else its type."""
    return _fields_of(value) or _type_name(value)


_encode: Final = msgspec.json.Encoder(enc_hook=_stand_in, order="deterministic").encode
_encode_as_before: Final = msgspec.json.Encoder(enc_hook=_type_name, order="deterministic").encode


def _digest(encode: Callable[[Any], bytes], arguments: Any) -> str:
    try:
        return _hash(encode(arguments))
    except (TypeError, ValueError, OverflowError, RecursionError):
        return ""


def digest_of(arguments: Any) -> str:
    """Returns a hash of the arguments, quickly. It is empty if they cannot be sorted, as with integer keys."""
    return _digest(_encode, arguments)


def first_version_digest_of(arguments: Any) -> str:
    return _digest(_encode_as_before, arguments)


def field_hashes(arguments: Any) -> dict[str, str]:
    """Returns a hash for each field of the dataclasses, structs and models in the arguments, and one for the rest."""
    parts: defaultdict[str, list[str]] = defaultdict(list)
    try:
        _collect(arguments, "", parts)
    except RecursionError:
        return {}
    return {path: _hash(ascii(values).encode(), 6) for path, values in parts.items()}


def same_fields(before: dict[str, str], now: dict[str, str]) -> bool:
    """Returns whether the arguments agree in the fields that both have. So a deploy may add or remove a field."""
    return all(now.get(path, value) == value for path, value in before.items())


def _collect(value: Any, path: str, parts: "defaultdict[str, list[str]]") -> None:
    here = parts[path]
    if value is None or type(value) in (str, int, float, bool):
        here.append(repr(value))
    elif isinstance(value, dict):
        here.append(f"{{{len(value)}")
        for key in sorted(value, key=repr):
            _collect(key, path, parts)
            _collect(value[key], path, parts)
    elif isinstance(value, list | tuple | set | frozenset):
        here.append(f"[{len(value)}")
        for item in value if isinstance(value, list | tuple) else sorted(value, key=repr):
            _collect(item, path, parts)
    elif fields := _fields_of(value):
        here.append("object")
        for name, field in fields.items():
            _collect(field, f"{path}.{name}", parts)
    else:
        here.append(digest_of(value))


def _fields_of(value: Any) -> dict[str, Any]:
    kind = type(value)
    names: Iterable[str]
    if is_pydantic(kind):
        names = sorted(value.model_fields_set)  # a default may be the time, or random
    else:
        names = getattr(kind, "__struct_fields__", ()) or getattr(kind, "__dataclass_fields__", ())
    return {name: getattr(value, name, None) for name in names}
