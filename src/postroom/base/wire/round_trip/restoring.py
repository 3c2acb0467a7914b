"""Notes the types that a value loses in JSON, and restores them.

The note has only the places that the annotation does not bring back: a ``Decimal`` without an annotation, the zone of
a ``datetime``, one member of ``UUID | str``, or a field that a validator sets afresh. It has no values, because those
are read from the JSON again. A scalar's note is the name of its type, such as ``"datetime Europe/Berlin"``. That of
a container is an object with these keys:

* ``".name"`` or ``".0"`` has the note of one part, and ``"*"`` that of all parts.
* ``"keys"`` has the note for the list of a mapping's keys.
* ``"as"`` names the type of a set, or is ``"frozendict"`` or ``"tuple"``. Release 0.11 ignores the last two.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from importlib import import_module
from itertools import chain, compress
from operator import attrgetter, itemgetter, methodcaller
from types import GenericAlias, NoneType
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from postroom.base.wire.records import field_values, is_model, is_record

from .comparison import is_builtin, is_same_builtin, is_unchanged
from .expected import ANYTHING, JSON_TYPES, ExpectedType, expected_fields

MAX_LISTED_PARTS: Final = 4
"""If a container has more parts and they are alike, they share one note. So a note does not grow with a list."""

_SCALARS: Final[dict[str, type]] = {
    cls.__name__: cls
    for cls in (datetime, date, time, timedelta, Decimal, UUID, bytes, bytearray, bool, int, float, str)
}
_SCALAR_LISTS: Final = {name: GenericAlias(list, cls) for name, cls in _SCALARS.items()}
_LATE_SCALARS: Final = {"Path": "pathlib", "PurePath": "pathlib", "SafeString": "django.utils.safestring"}
"""The modules of the scalars that not every process imports."""
_KEYS_FOR_THE_WHOLE: Final = frozenset({"as", "keys"})
_COLLECTIONS: Final = (list, tuple, set, frozenset)
_SETS: Final[dict[str, type]] = {"set": set, "frozenset": frozenset}

_Columns = tuple[list[Any], list[Any]]
"""The parts at one place of many containers, as they were sent and as they arrive. A column is examined at once,
because a step in Python for each row would take far longer than encoding it."""


class _NotAlike(Exception):
    """Several parts cannot share a note."""


class TypeNote(NamedTuple):
    note: Any
    """What ``restore_types`` needs, or None if there is nothing to do."""
    is_complete: bool
    """Whether every part is known to arrive as it was sent. Otherwise, compare the outcome."""


_UNCHANGED: Final = TypeNote(None, is_complete=True)


class _Context(NamedTuple):
    is_call: bool
    findings: set[bool]
    """Collects for each column whether it is known to arrive as it was sent."""
    is_in_record: bool = False
    """Whether the parts have been through their validators, so that their content must not change."""


def note_types(sent: Any, arriving: Any, expected: ExpectedType, *, is_call: bool) -> TypeNote:
    """Returns the note that turns ``arriving`` into ``sent``. What cannot be restored is left out. Unless the value
    belongs to a call, the places that its annotation leaves open stay plain JSON."""
    if is_unchanged(sent, arriving):
        return _UNCHANGED
    context = _Context(is_call, set())
    try:
        note = _note([sent], [arriving], expected, context)
    except Exception:  # noqa: BLE001 - The value is too deep or too odd for this walk.
        return TypeNote(None, is_complete=False)
    return TypeNote(note, all(context.findings))


def _note(sent: list[Any], arriving: list[Any], expected: ExpectedType, context: _Context) -> Any:
    """Returns the one note that fits all these parts. Raises _NotAlike."""
    may_be_builtin = is_builtin(sent[0])
    if may_be_builtin and (_are_same_texts(sent, arriving) or is_same_builtin(sent, arriving)):
        return None
    if (expected.is_open and not context.is_call) or (may_be_builtin and is_unchanged(sent, arriving)):
        context.findings.add(False)
        return None
    notes: list[Any] = []
    for columns in _split_by_class(sent, arriving):
        sent_class: Any = type(columns[0][0])
        if sent_class is NoneType:
            context.findings.add(columns[1][0] is None)
        elif name := scalar_name(sent_class) or _enum_name(sent_class, expected):
            note = _note_scalars(name, *columns, expected, context)
            context.findings.add(_are_scalars_restored(*columns, note, expected, context))
            notes.append(note)
        else:
            notes.append(_note_containers(*columns, expected, context))
    return _common(notes)


def _are_same_texts(sent: list[Any], arriving: list[Any]) -> bool:
    """Returns whether two columns have the same strings. For these it is quicker than ``is_same_builtin``."""
    return type(sent[0]) is str and {*map(type, sent), *map(type, arriving)} == {str} and sent == arriving


def _split_by_class(sent: list[Any], arriving: list[Any]) -> list[_Columns]:
    """Returns columns whose parts are all sent as one class, and all arrive as one class."""
    if len(set(map(type, sent))) == len(set(map(type, arriving))) == 1:
        return [(sent, arriving)]
    classes = list(zip(map(type, sent), map(type, arriving), strict=True))
    selections = [list(map(pair.__eq__, classes)) for pair in set(classes)]
    return [(list(compress(sent, selected)), list(compress(arriving, selected))) for selected in selections]


def _common(notes: list[Any]) -> Any:
    if any(note != notes[0] for note in notes):
        raise _NotAlike
    return notes[0] if notes else None


def _note_scalars(
    name: str, sent: list[Any], arriving: list[Any], expected: ExpectedType, context: _Context
) -> str | None:
    arriving_class: Any = type(arriving[0])
    is_same_class = type(sent[0]) is arriving_class or scalar_name(arriving_class) == name
    if is_same_class:
        is_changed = context.is_in_record and sent != arriving
    else:
        is_allowed = expected.is_open or expected.member_for(sent[0]) is not None
        is_changed = is_allowed and (arriving_class in JSON_TYPES or expected.member_for(arriving[0]) is not None)
    if name in ("datetime", "time") and (is_same_class or is_changed):
        zones = {id(value.tzinfo): value.tzinfo for value in sent}.values()
        zone_names = list(map(_zone_name, zones))
        if any(zone_names) and (is_changed or any(map(_has_lost_its_zone, sent, arriving, strict=False))):
            return f"{name} {_common(zone_names)}"
    return name if is_changed else None


def _zone_name(zone: Any) -> str | None:
    return getattr(zone, "key", None) or getattr(zone, "zone", None)  # of zoneinfo, or of pytz


def _has_lost_its_zone(sent: Any, arriving: Any) -> bool:
    """Returns whether only a time's zone differs. Otherwise a validator has converted it on purpose."""
    return _zone_name(arriving.tzinfo) is None and bool(sent.isoformat() == arriving.isoformat())


def _are_scalars_restored(
    sent: list[Any], arriving: list[Any], note: str | None, expected: ExpectedType, context: _Context
) -> bool:
    """Returns True if these scalars are known to arrive as they were sent, with the help of their note."""
    if context.is_in_record:  # There, other content gets a note, and validators must be examined.
        return not note and type(sent[0]) is type(arriving[0])
    if note:
        if not expected.is_open:  # Only at an open place is ``arriving`` their JSON.
            return False
        try:
            arriving = read_scalars(arriving, note)
        except LookupError, TypeError, ValueError:
            return False
    return type(sent[0]) is type(arriving[0]) and sent == arriving


def _note_containers(
    sent: list[Any], arriving: list[Any], expected: ExpectedType, context: _Context
) -> dict[str, Any] | None:
    if is_record(sent[0]):
        context = context._replace(is_in_record=True)
    if fields := _shared_fields(sent, arriving):
        notes = {
            f".{name}": _note(*columns, _expected_at(arriving[0], name, expected), context)
            for name, columns in fields.items()
        }
        return _without_empty_notes(notes)
    is_tuple = isinstance(sent[0], tuple) and not is_record(sent[0])
    restores_tuple = is_tuple and type(arriving[0]) is list and _allows_tuple(expected)
    context.findings.add(_have_same_steps(sent, arriving, tuple if restores_tuple else type(arriving[0])))
    is_set = isinstance(sent[0], set | frozenset)
    if isinstance(sent[0], _COLLECTIONS) and isinstance(arriving[0], set | frozenset):
        return _note_sets(sent, arriving, expected, is_changed=is_set and context.is_in_record and sent != arriving)
    note = {}
    if restores_tuple:
        note["as"] = "tuple"
    if is_set and isinstance(arriving[0], list) and expected.is_open:
        note["as"] = "set" if isinstance(sent[0], set) else "frozenset"
    if isinstance(sent[0], frozendict) and isinstance(arriving[0], dict) and expected.is_open:
        note["as"] = "frozendict"
    if isinstance(sent[0], Mapping) and isinstance(arriving[0], Mapping) and not expected.named_children:
        keys = list(map(list, sent)), list(map(list, arriving))
        note["keys"] = _note(*keys, expected.key_list, context._replace(is_in_record=False))
    if not is_record(arriving[0]) and not expected.named_children and (parts := _all_parts(sent, arriving)):
        with suppress(_NotAlike):
            note["*"] = _note(*parts, expected.items, context)
    if "*" not in note:
        for step, parts in _parts_by_step(sent, arriving).items():
            note[f".{step}"] = _note(*parts, _expected_at(arriving[0], step, expected), context)
    return _without_empty_notes(note)


def _allows_tuple(expected: ExpectedType) -> bool:
    return expected.is_open or tuple in expected.classes


def _without_empty_notes(note: dict[str, Any]) -> dict[str, Any] | None:
    return {key: part_note for key, part_note in note.items() if part_note} or None


def _shared_fields(sent: list[Any], arriving: list[Any]) -> dict[str, _Columns] | None:
    """Returns a column for each field of records of one class, or for each key of rows that all have the same."""
    getter: Any
    if type(sent[0]) is not type(arriving[0]):
        return None
    if is_record(sent[0]) and not _allows_extras(sent[0]):
        getter = attrgetter
    elif type(sent[0]) is dict and _are_rows(sent, arriving):
        getter = itemgetter
    else:
        return None
    getters = {name: getter(name) for name in _parts(arriving[0])}
    try:
        return {name: (list(map(get, sent)), list(map(get, arriving))) for name, get in getters.items()}
    except AttributeError, KeyError:  # A field may have no value, and a key may arrive as another.
        return None


def _are_rows(sent: list[Any], arriving: list[Any]) -> bool:
    """Returns whether dicts have the same keys, which are text and too few to share a note, and arrive with as
    many."""
    if len(sent[0]) > max(len(sent), MAX_LISTED_PARTS):
        return False
    keys = list(chain.from_iterable(sent))
    have_same_keys = set(map(type, keys)) == {str} and keys == list(sent[0]) * len(sent)
    return have_same_keys and list(sent[0]) == list(arriving[0]) and sum(map(len, arriving)) == len(keys)


def _have_same_steps(sent: list[Any], arriving: list[Any], restored_class: type) -> bool:
    """Returns whether lists, tuples or dicts get their own class back, with the same length and the same keys."""
    cls = type(sent[0])
    if cls not in (list, tuple, dict) or cls is not restored_class:
        return False
    if cls is dict:
        keys = list(chain.from_iterable(sent))
        if set(map(type, keys)) - {str} or keys != list(chain.from_iterable(arriving)):
            return False
    return list(map(len, sent)) == list(map(len, arriving))


def _note_sets(
    sent: list[Any], arriving: list[Any], expected: ExpectedType, *, is_changed: bool
) -> dict[str, Any] | None:
    """Returns the note for sets that arrive as sets. They have no order, so they are rebuilt from their JSON."""
    items = [item for item in chain.from_iterable(sent) if item is not None]
    classes: set[Any] = set(map(type, items))
    has_classes = classes <= set(map(type, chain.from_iterable(arriving)))
    has_zones = any(_zone_name(getattr(item, "tzinfo", None)) for item in items)
    if has_classes and not (is_changed or has_zones):
        return None
    if not all(map(scalar_name, classes)):
        return None
    if not expected.items.is_open and not all(map(expected.items.member_for, items)):
        return None
    lists = list(map(list, sent))
    note = _note(lists, msgspec.to_builtins(lists, enc_hook=str), ANYTHING, _Context(True, set())) or {}
    return note | {"as": "set" if isinstance(arriving[0], set) else "frozenset"}


def _all_parts(sent: list[Any], arriving: list[Any]) -> _Columns | None:
    """Returns the items or values of collections in one column, or None if they are few or cannot be paired."""
    are_mappings = isinstance(sent[0], Mapping) and isinstance(arriving[0], Mapping)
    are_sequences = isinstance(sent[0], _COLLECTIONS) and isinstance(arriving[0], list | tuple)
    if not (are_mappings or are_sequences) or list(map(len, sent)) != list(map(len, arriving)):
        return None
    step_count = len(set(chain.from_iterable(arriving))) if are_mappings else max(map(len, arriving))
    if step_count <= MAX_LISTED_PARTS:
        return None
    get_parts: Any = methodcaller("values") if are_mappings else iter
    return list(chain.from_iterable(map(get_parts, sent))), list(chain.from_iterable(map(get_parts, arriving)))


def _parts_by_step(sent: list[Any], arriving: list[Any]) -> Mapping[str | int, _Columns]:
    if _are_sequences_of_one_length(sent, arriving):
        columns = zip(zip(*sent, strict=True), zip(*arriving, strict=True), strict=True)
        return {step: (list(sent_parts), list(parts)) for step, (sent_parts, parts) in enumerate(columns)}
    by_step: dict[str | int, _Columns] = defaultdict(lambda: ([], []))
    for paired_parts in map(_paired_parts, sent, arriving, strict=False):
        for step, (sent_part, arriving_part) in paired_parts.items():
            by_step[step][0].append(sent_part)
            by_step[step][1].append(arriving_part)
    return by_step


def _are_sequences_of_one_length(sent: list[Any], arriving: list[Any]) -> bool:
    are_sequences = type(sent[0]) in (list, tuple) and type(arriving[0]) in (list, tuple)
    return are_sequences and len(set(map(len, chain(sent, arriving)))) == 1


def _allows_extras(record: Any) -> bool:
    return is_model(record) and record.model_extra is not None


def _paired_parts(sent: Any, arriving: Any) -> dict[str | int, tuple[Any, Any]]:
    sent_parts = _parts(sent)
    arriving_parts = _parts(arriving)
    is_by_name = is_record(arriving) and not isinstance(sent, list | tuple)
    if is_by_name or arriving_parts.keys() <= sent_parts.keys():
        return {step: (sent_parts[step], part) for step, part in arriving_parts.items() if step in sent_parts}
    if len(sent_parts) != len(arriving_parts):
        return {}
    return dict(zip(arriving_parts, zip(sent_parts.values(), arriving_parts.values(), strict=True), strict=True))


def _parts(value: Any) -> dict[Any, Any]:
    """Returns the parts of a value by the names of its fields, its keys that are text, or else their positions."""
    if type(value) is not dict and is_record(value):
        return field_values(value)
    if isinstance(value, dict | Mapping):
        return {key if type(key) is str else index: part for index, (key, part) in enumerate(value.items())}
    if isinstance(value, _COLLECTIONS):
        return dict(enumerate(value))
    return {}


def _expected_at(container: Any, step: str | int, expected: ExpectedType) -> ExpectedType:
    if is_record(container):
        return expected_fields(container.__class__).get(str(step), ANYTHING)
    return expected.child(step)


@lru_cache(1000)
def scalar_name(cls: Any) -> str | None:
    """Returns the name of the standard type that a class is or extends, if any."""
    if issubclass(cls, Enum):
        return None
    for base in cls.__mro__:
        name: str = base.__name__
        if _SCALARS.get(name) is base or base.__module__.startswith(_LATE_SCALARS.get(name, " ")):
            return name
    return None


def _enum_name(cls: type, expected: ExpectedType) -> str | None:
    return f"enum {cls.__name__}" if issubclass(cls, Enum) and cls in expected.classes else None


def restore_types(value: Any, data: Any, note: Any, expected: ExpectedType) -> Any:
    """Returns a decoded value with the types in its ``note``. ``data`` is its parsed JSON. A part stays as it is if
    a deploy has given it another annotation, or somebody has edited it to another type. Raises LookupError for a
    time zone that this machine lacks."""
    if not note or data is None:
        return value
    if isinstance(note, str):
        return _restore_scalar(value, data, note, expected)
    if isinstance(value, set | frozenset):
        is_rebuilt = isinstance(data, list) and "as" in note
        return restore_types(list(data), data, note, ANYTHING) if is_rebuilt else value
    if isinstance(value, frozendict):
        return frozendict(restore_types(dict(value), data, note, expected))
    if note.keys() - _KEYS_FOR_THE_WHOLE:
        value = _restore_parts(value, data, note, expected)
    if "keys" in note and isinstance(value, dict) and isinstance(data, dict) and len(value) == len(data):
        keys = restore_types(list(value), list(data), note["keys"], expected.key_list)
        value = dict(zip(keys, value.values(), strict=True))
    if note.get("as") == "tuple" and isinstance(value, list) and _allows_tuple(expected):
        return tuple(value)
    if note.get("as") == "frozendict" and isinstance(value, dict) and expected.is_open:
        return frozendict(value)
    if note.get("as") in _SETS and isinstance(value, list) and expected.is_open:
        with suppress(TypeError):  # The items were objects with fields.
            return _SETS[note["as"]](map(_hashable, value))
    return value


def _restore_parts(value: Any, data: Any, note: dict[str, Any], expected: ExpectedType) -> Any:
    replacements = {}
    values = list(data.values()) if isinstance(data, dict) else data
    for step, part in _parts(value).items():
        if part_note := note.get("*") or note.get(f".{step}"):
            part_data = _data_at(value, values if isinstance(step, int) else data, step)
            replacements[step] = restore_types(part, part_data, part_note, _expected_at(value, step, expected))
    return with_parts(value, replacements)


def parts_with_data(value: Any, data: Any, expected: ExpectedType) -> Iterator[tuple[Any, Any, ExpectedType]]:
    """Yields each part of a decoded value, with its place in the value's parsed JSON and its annotation."""
    values = list(data.values()) if isinstance(data, dict) else data
    for step, part in _parts(value).items():
        part_data = _data_at(value, values if isinstance(step, int) else data, step)
        yield part, part_data, _expected_at(value, step, expected)


def _hashable(item: Any) -> Any:
    return tuple(map(_hashable, item)) if isinstance(item, list) else item


def _data_at(value: Any, data: Any, step: str | int) -> Any:
    if getattr(value, "__pydantic_root_model__", False):
        return data
    try:
        return data[step if type(value) in (dict, list) else json_key(value, data, step)]
    except LookupError, TypeError:  # A serializer has written the value in its own way.
        return None


def _restore_scalar(value: Any, data: Any, note: str, expected: ExpectedType) -> Any:
    name, _, detail = note.partition(" ")
    try:
        if name == "enum":
            enums = [cls for cls in expected.classes if issubclass(cls, Enum) and cls.__name__ == detail]
            return enums[0](data) if enums else value
        restored = read_scalar(data, note)
    except msgspec.ValidationError, ValueError, TypeError:
        return value
    is_allowed = expected.is_open or expected.member_for(restored) is not None or type(restored) is type(value)
    return restored if is_allowed else value


def read_scalar(data: Any, note: str) -> Any:
    """Converts a JSON value to the standard type that the note names."""
    return read_scalars([data], note)[0]


def read_scalars(column: list[Any], note: str) -> list[Any]:
    name, _, zone_name = note.partition(" ")
    if name in _LATE_SCALARS:
        return list(map(getattr(import_module(_LATE_SCALARS[name]), name), column))
    values: list[Any] = msgspec.convert(column, _SCALAR_LISTS[name], strict=False)
    if not zone_name:
        return values
    zone = import_module("zoneinfo").ZoneInfo(zone_name)
    return [_in_zone(value, zone) for value in values]


def _in_zone(value: Any, zone: Any) -> Any:
    in_zone = value.replace(tzinfo=zone)  # Unlike a conversion, this keeps a time that the clocks skip.
    if value.tzinfo is None or in_zone.utcoffset() == value.utcoffset() or isinstance(value, time):
        return in_zone
    return value.astimezone(zone)


def json_key(value: Any, data: Any, step: str | int) -> Any:
    """Returns the key or index in ``data``, the value's parsed JSON, for one step of a path."""
    if isinstance(value, msgspec.Struct):
        return {field.name: field.encode_name for field in msgspec.structs.fields(value)}[str(step)]
    if is_model(value) and step not in data:
        return type(value).model_fields[step].serialization_alias
    return container_key(value if isinstance(value, tuple) else data, step)


def container_key(container: Any, step: str | int) -> Any:
    """Returns the key or index for a step, which may be a position in a dict or a field of a named tuple."""
    if isinstance(step, int) and isinstance(container, dict):
        return list(container)[step]
    if isinstance(step, str) and hasattr(container, "_fields"):
        return container._fields.index(step)
    return step


def with_parts(value: Any, parts: Mapping[Any, Any]) -> Any:
    """Returns the value with the parts at these steps replaced. Tuples and frozen dicts are copied, and all else
    is changed in place."""
    if isinstance(value, frozendict):
        return frozendict(with_parts(dict(value), parts))
    if isinstance(value, tuple):
        steps = getattr(value, "_fields", range(len(value)))
        items = map(parts.get, steps, value, strict=False)
        return getattr(value, "_make", tuple)(items)
    keys: Sequence[Any] = list(value) if isinstance(value, dict) else ()
    for step, part in parts.items():
        if isinstance(value, dict | list):
            value[keys[step] if keys and isinstance(step, int) else step] = part
        elif isinstance(value, msgspec.Struct):
            msgspec.structs.force_setattr(value, step, part)
        elif is_model(value) and step in (value.model_extra or ()):
            value.model_extra[step] = part
        else:
            object.__setattr__(value, step, part)
    return value
