"""Describes a call of a step, so that a replay can tell whether a checkpoint belongs to it.

A checkpoint's ``source`` has four lines: an import path and a hash of the arguments, the function's identity, the
shape of the result, and ``Details``. Release 0.2 wrote only the first line, with another hash.

Serialisable arguments are compared by value, Django models by primary key, and other objects by class. A function may
move to another module while flows wait, unless ``Run.all`` calls it.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.base.wire.records import fields_of, is_pydantic
from postroom.base.wire.secret import is_secret_type, mask_in_errors

from .identity import parse_identity

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
OPAQUE: Final = "?"
"""The path of a field that is present if the arguments contain an object of which only the type is hashed."""

Revealed = Mapping[int, Any]
"""The secrets that are to be hashed as plain values, by their ``id``."""


class Details(Struct, frozen=True, omit_defaults=True):
    """The fourth line of a checkpoint's ``source``.

    Attributes:
        fields: A hash for each field of the arguments, by its path.
        function: The identity of the function, even if the step has a name of its own. Empty for a parallel step.
        names: The bare names of the functions that the step calls.
        findable: Whether the function could be found at its location.
        seed: A part of the ids of a parallel step's events.
        children: The queue of those events, if it belongs to a flow.
        calls: The functions of the first items of ``Run.all``.
        children_by_item: The queues of the items of ``Run.all`` that are flows.
        jobs: The locations of the jobs that are named differently from their functions, by their names.
        queue: The step's queue, if it runs on one of the application's queues.
        job_queues: The queues of the items that are jobs with options. Release 0.8 and earlier do not store them.
        captured: The hashes of what the function has captured, by name. Release 0.11 and earlier do not store them.
        varying: Those of these names whose values have differed between the function's calls.
    """

    fields: dict[str, str] = {}
    function: str = ""
    names: list[str] = []
    findable: bool = False
    seed: str = ""
    children: str = ""
    calls: list[str] = []
    children_by_item: dict[int, str] = {}
    jobs: dict[str, str] = {}
    queue: str = ""
    job_queues: list[str] = []
    captured: dict[str, str] = {}
    varying: list[str] = []

    @property
    def child_queues(self) -> set[str]:
        return {self.children, *self.children_by_item.values()} - {""}

    def child_queue(self, item: int) -> str:
        """Returns the queue of the flow that is this item, or an empty string if it is no flow."""
        return self.children or self.children_by_item.get(item, "")


_decode_details: Final = msgspec.json.Decoder(Details).decode


class StepSource(Struct, frozen=True):
    """A parsed ``source``. ``identity`` is None if release 0.2 has written it."""

    path: str
    digest: str
    identity: str | None = None
    shape: str = ""
    details: str = ""

    def text(self) -> str:
        return f"{self.path} {self.digest}\n{self.identity}\n{self.shape}\n{self.details}"

    @property
    def location(self) -> str:
        return self.path if self.identity is None else parse_identity(self.identity).location

    def read_details(self) -> Details:
        return _decode_details(self.details or "{}")


def source_in(text: str) -> StepSource:
    head, *rest = text.split("\n")
    path, _, digest = head.partition(" ")
    return StepSource(path, digest, *rest)


def details_in(text: str) -> Details:
    return source_in(text).read_details()


def _hash(data: bytes, size: int = 12) -> str:
    return blake2b(data, digest_size=size).hexdigest()


def _stand_in(value: Any) -> Any:
    """Returns what is hashed for a value that is not JSON: the given fields of a pydantic model, the primary key of a
    Django model, or else its type. Every argument of a step passes here, so this also has its secrets masked."""
    if is_secret_type(type(value)):
        mask_in_errors(value)
    if hasattr(type(value), "_meta") and hasattr(value, "pk"):
        return [type(value).__qualname__, str(value.pk)]
    return [type(value).__qualname__, fields_of(value)]


_encode: Final = msgspec.json.Encoder(enc_hook=_stand_in, order="deterministic").encode


def digest_with(encode: Callable[[Any], bytes], arguments: Any) -> str:
    """Returns a hash of the encoded arguments, or an empty string if they cannot be encoded."""
    try:
        return _hash(encode(arguments))
    except TypeError, ValueError, OverflowError, RecursionError:
        return ""


def digest_of(arguments: Any) -> str:
    """Returns a hash of the arguments, quickly. It is empty if they cannot be sorted, as with integer keys."""
    return digest_with(_encode, arguments)


def call_digest_of(arguments: tuple[Sequence[Any], Any] | list[Any]) -> str:
    """Returns a hash of a call's arguments and of their class names, which JSON does not show. ``arguments`` is
    ``(args, kwargs)``, or the list of a parallel step's items, of which only the first one's class counts."""
    values = [*arguments[0], *arguments[1].values()] if isinstance(arguments, tuple) else arguments[:1]
    return digest_of([arguments, sorted(type(value).__name__ for value in values)])


def field_hashes(arguments: Any, digest: str) -> dict[str, str]:
    """Returns a hash for each field of the dataclasses, structs and models in the arguments, and one for the rest.
    ``digest`` is their ``call_digest_of``."""
    if digest and type(arguments) is tuple and not arguments[1] and _SCALARS.issuperset(map(type, arguments[0])):
        return {"": digest}
    return _hashes_by_path(arguments, digest, {})


def revealed_field_hashes(arguments: Any, revealed: Revealed) -> dict[str, str]:
    """Returns the ``field_hashes`` that the arguments had while these secrets were plain values. Never store them."""
    if type(arguments) is tuple and not arguments[1]:
        values = [_plain(value, revealed) for value in arguments[0]]
        if _SCALARS.issuperset(map(type, values)) and (digest := call_digest_of((values, {}))):
            return {"": digest}
    return _hashes_by_path(arguments, "", revealed)


def _plain(value: Any, revealed: Revealed) -> Any:
    return value.get_secret_value() if id(value) in revealed else value


def _hashes_by_path(arguments: Any, digest: str, revealed: Revealed) -> dict[str, str]:
    parts: defaultdict[str, list[str]] = defaultdict(list)
    try:
        _collect(arguments, "", parts, revealed)
    except RecursionError, TypeError, ValueError, OverflowError:
        return {"": digest, OPAQUE: ""}
    return {path: _hash(ascii(values).encode(), size=6) for path, values in parts.items()}


def same_fields(before: dict[str, str], now: dict[str, str]) -> bool:
    """Returns whether one of two results of ``field_hashes`` is a subset of the other. So a deploy may add or remove
    a field."""
    fewer, more = sorted((before, now), key=len)
    return fewer.items() <= more.items()


def _collect(value: Any, path: str, parts: defaultdict[str, list[str]], revealed: Revealed) -> None:
    """Appends texts that describe ``value`` to ``parts[path]``. Each field of a record gets a path of its own."""
    texts = parts[path]
    if revealed:
        value = _plain(value, revealed)
    if type(value) in _SCALARS:
        texts.append(repr(value))
    elif isinstance(value, dict):
        texts.append(f"{{{len(value)}")
        for key in sorted(value, key=repr):
            _collect(key, path, parts, revealed)
            _collect(value[key], path, parts, revealed)
    elif type(value) not in (list, tuple) and (fields := fields_of(value)):
        texts.append(type(value).__name__)
        for name, field in fields.items():
            _collect(field, f"{path}.{name}", parts, revealed)
    elif isinstance(value, list | tuple | set | frozenset):
        texts.append(f"[{len(value)}")
        if not isinstance(value, list | tuple):
            value = sorted(value, key=lambda item: repr(_plain(item, revealed)))
        for item in value:
            _collect(item, path, parts, revealed)
    else:
        texts.append(digest_of(value))
        # Collections were handled above, so an array here comes from ``_stand_in``.
        if _encode(value).startswith(b"[") and not is_pydantic(type(value)):
            parts[OPAQUE] = []
