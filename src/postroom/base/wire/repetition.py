"""Finds values that are small in memory, but huge as JSON, because they repeat a part by reference.

A list that contains one list twice, and so on for 40 levels, has terabytes of JSON. No encoder stops at a size, so
such a value must be refused before it is encoded, compared or hashed.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Set
from datetime import date, datetime
from functools import lru_cache
from gc import get_referents
from itertools import compress
from operator import attrgetter, length_hint, methodcaller
from types import NoneType
from typing import Any, Final

from .message import MAX_BODY_BYTES
from .records import attributes_of, field_names, is_pydantic

MAX_REPEATED_BYTES: Final = MAX_BODY_BYTES
"""No payload and no result can be larger, so this refuses none that would otherwise be stored."""
SMALL_PART: Final = 256
"""The repetitions of a part with up to so many bytes do not count, because they cannot multiply a value further."""

TOO_REPETITIVE: Final = (
    "repeats a list or another part by reference so often that it would be over 16 MiB as JSON: "
    "pass that part once, or a reference to it"
)

_NUMBERS: Final[frozenset[type]] = frozenset({int, float, bool, NoneType})
_PLAIN_CONTAINERS: Final[frozenset[type]] = frozenset({dict, list, tuple})
_ALWAYS_SMALL: Final[frozenset[type]] = _NUMBERS | {date, datetime}
_PLAIN: Final[frozenset[type]] = _ALWAYS_SMALL | _PLAIN_CONTAINERS | {str}
_QUICK_SIZE: Final = 2**22
_LEVEL_SIZE: Final = 2**12
"""The quick walk gives up at this total size, to which each level of nesting adds so much beside its parts."""
_OPEN: Final = (None, 0)
"""Stands for a container whose parts are being measured."""

_PartsReader = Callable[[Any], Iterable[Any]]


def is_too_repetitive(value: Any) -> bool:
    """Returns whether the repetitions in a value exceed ``MAX_REPEATED_BYTES``."""
    return not is_surely_small(value) and repeated_bytes(value) > MAX_REPEATED_BYTES


def is_surely_small(value: Any) -> bool:
    """Returns True for plain data and records that are small with all their repetitions. It reads one level of
    nesting at a time, and runs no Python code for each part."""
    if type(value) not in _PLAIN_CONTAINERS:
        return type(value) in _NUMBERS
    room, parts = _QUICK_SIZE - len(value), get_referents(value)
    while parts:
        fields: list[Any] = []
        classes = set(map(type, parts))
        if other_classes := classes - _PLAIN:
            for cls in filter(_reader_of, other_classes):
                instances = _select(parts, classes, {cls})
                room -= len(instances) * len(attributes_of(instances[0]))
                if room < 0 or (fields_of_class := _fields_of_all(instances)) is None:
                    return False
                fields += fields_of_class
            parts = _select(parts, classes, _PLAIN)
        room -= sum(map(length_hint, parts)) + _LEVEL_SIZE
        if room < 0:
            return False
        parts = fields if classes.isdisjoint(_PLAIN_CONTAINERS) else get_referents(*parts) + fields
    return True


def _select(parts: list[Any], classes: Set[type], wanted: Set[type]) -> list[Any]:
    """Returns the parts that have a ``wanted`` class. ``classes`` are those of all parts."""
    if classes <= wanted:
        return parts
    if classes.isdisjoint(wanted):
        return []
    return list(compress(parts, map(wanted.__contains__, map(type, parts))))


def _fields_of_all(instances: list[Any]) -> list[Any] | None:
    """Returns the fields of records of one class, except those that are small in all of them. Returns None if they
    are no records, or if a field has no value."""
    cls: Any = type(instances[0])
    read_parts = _reader_of(cls)
    if read_parts is _fields_of_model:
        return [*map(vars, instances), *map(attrgetter("model_extra"), instances)]
    if read_parts is not _fields_of_record:
        return None
    fields: list[Any] = []
    try:
        for read_field in map(attrgetter, attributes_of(instances[0])):
            if not _ALWAYS_SMALL.issuperset(map(type, map(read_field, instances))):
                fields += map(read_field, instances)
    except AttributeError:
        return None
    return fields


def repeated_bytes(value: Any) -> int:
    """Returns a lower bound for the bytes that repetitions add to a value's JSON. Its cost follows the value's size
    in memory. If the value contains itself, the count ends where an encoder would fail."""
    repeated = 0
    known: dict[int, tuple[Any, int]] = {}  # The large parts with their sizes. No id is reused while it is here.
    parents: list[tuple[Any, Iterator[Any], int]] = []  # Recursion would fail at a depth that JSON still carries.
    container, parts, size = None, iter((value,)), 0
    while True:
        for part in parts:
            cls: Any = type(part)
            if cls in _NUMBERS:
                size += 1
            elif cls is str and len(part) <= SMALL_PART:
                size += len(part) + 1
            elif (read_parts := _reader_of(cls)) is None:
                size += 1
            elif (entry := known.get(id(part))) is _OPEN:
                return repeated
            elif entry is not None:
                size += entry[1]
                repeated += entry[1]
            else:
                parents.append((container, parts, size))
                known[id(part)] = _OPEN
                container, parts = part, iter(read_parts(part))
                size = len(part) if read_parts is _no_parts else 1
                break
        else:
            if not parents:
                return repeated
            if size > SMALL_PART:
                known[id(container)] = container, size
            else:
                del known[id(container)]
            container, parts, earlier_size = parents.pop()
            size += earlier_size


@lru_cache(1000)
def _reader_of(cls: Any) -> _PartsReader | None:
    """Returns a function that gives the parts of an instance, or None if all instances are small."""
    if issubclass(cls, dict | frozendict):
        return methodcaller("values")
    if issubclass(cls, list | tuple | set | frozenset | deque):
        return iter
    if issubclass(cls, str | bytes | bytearray):
        return _no_parts
    if is_pydantic(cls):
        return _fields_of_model
    return None if field_names(cls) is None else _fields_of_record


def _no_parts(text: Any) -> Iterable[Any]:
    return ()


def _fields_of_model(model: Any) -> Iterable[Any]:
    return [*vars(model).values(), model.model_extra]


def _fields_of_record(record: Any) -> Iterable[Any]:
    return attributes_of(record).values()
