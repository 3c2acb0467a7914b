"""Stores the result of a step whose annotation the codec cannot decode, such as a union of dataclasses.

Such a step is not refused, because its flow may never use the result. Instead, its shape records the class at each
place of the value. Only a class that the annotation names is ever built, and the member of an enum is looked up. A
value with any other object is not stored.
"""

import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import lru_cache, partial
from pkgutil import resolve_name
from typing import Any, Final, get_args, get_origin

import msgspec
from msgspec import Struct

from postroom.base.system.annotations import field_hints, field_types, union_members
from postroom.errors import DeclarationError

from .codec import TOO_DEEP, BadBody, name_of, parse, to_json
from .exact_classes import read_records
from .pydantic_types import arguments_type, decoded_by_pydantic
from .records import fields_of, is_pydantic
from .reply import WrongReply
from .round_trip.changes import warn_once
from .round_trip.expected import ExpectedType
from .round_trip.fingerprint import fingerprint
from .secret import is_secret_type
from .stand_ins import has_stand_in
from .values import FINGERPRINT, UncheckedType, ValueType, shape_of, with_attributes

_CLASSES: Final = "classes"
"""The key that is added to a shape. Release 0.5 ignores it."""

_WORDS_OF_0_7: Final = ("__post_init__ run again:", "name its class in the annotation, and give")

_UNCLEAR: Final = "its fields do not match exactly one of the annotated classes"

_CONTAINERS: Final[dict[str, Callable[[Any], Any]]] = {
    **{kind.__name__: kind for kind in (list, tuple, dict, Counter, OrderedDict)},
    **{f"defaultdict {kind.__name__}": partial(defaultdict, kind) for kind in (list, set, dict, int, float, str)},
}


class _ClassNode(Struct, omit_defaults=True):
    """A container, whose ``items`` are listed by position, or an instance of the class ``cls``. If the codec cannot
    decode that class either, ``fields`` has the shapes of its fields. ``enum`` is the import path of an enum that the
    annotation does not name, and ``member`` is empty for a combination of flags."""

    container: str = ""
    items: "dict[int, _ClassNode]" = {}
    cls: str = ""
    fields: dict[str, str] | None = None
    enum: str = ""
    member: str = ""


def value_type(annotation: Any, name: str = "a value") -> ValueType:
    """Returns the type by which a step's result with this annotation is stored. Warnings call it ``name``."""
    try:
        return ValueType(annotation, name, records_inner_subclasses=True)
    except (DeclarationError, TypeError) as error:
        return RecordedClasses(annotation, str(error), name)


_type_of_class: Final = lru_cache(1000)(value_type)


class RecordedClasses(ValueType):
    """The type of such a result. ``problem`` says why the codec cannot decode the annotation ``declared``, which is
    ``Any`` if it cannot be read. A checkpoint without recorded classes is decoded as if the step had no
    annotation."""

    def __init__(self, declared: Any, problem: str, name: str) -> None:
        super().__init__(Any, name, records_inner_subclasses=True)
        self.declared = declared
        self.problem = problem
        self._classes = _classes_in(declared)

    def _encode(self, value: Any, max_bytes: int, subject: str) -> tuple[bytes, str]:
        body, shape = super()._encode(value, max_bytes, subject)
        try:
            if has_stand_in(value, self.declared):
                value = from_plain_json(self, body)
                body, shape = super()._encode(value, max_bytes, subject)
            place = self._place_of(value, max_bytes)
        except BadBody as error:
            raise WrongReply(f"{subject} does not fit the annotation {self.declared}: {error}") from error
        except RecursionError:
            raise WrongReply(f"{subject} {TOO_DEEP}") from None
        if place is None:
            return body, shape
        shape = msgspec.json.encode({**msgspec.json.decode(shape or "{}"), _CLASSES: place}).decode()
        try:
            self.decode(body, shape)
        except BadBody as error:
            raise WrongReply(f"{subject} cannot be read back: {error}") from error
        return body, shape

    def _place_of(self, value: Any, max_bytes: int) -> _ClassNode | None:
        """Returns what ``_build`` needs for a value, or None if it arrives without that. Raises WrongReply."""
        if isinstance(value, dict) and any(isinstance(key, Enum) and key != key.value for key in value):
            raise WrongReply(f"an enum that is a key in the result would arrive as plain JSON: {self.problem}")
        if container := _container_name(value):
            parts = value.values() if isinstance(value, dict) else value
            places = (self._place_of(part, max_bytes) for part in parts)
            items = {position: place for position, place in enumerate(places) if place is not None}
            return _ClassNode(container, items) if items or container not in ("list", "dict") else None
        if _is_scalar(value) or (isinstance(value, set | frozenset) and all(map(_is_scalar, value))):
            return None
        for cls in type(value).__mro__:
            if self._classes.get(cls.__qualname__) is not cls:
                continue
            if not isinstance(_type_of_class(cls), RecordedClasses):
                return _ClassNode(cls=cls.__qualname__)
            if types := _types_of_fields(cls):
                shapes = {
                    name: types[name]._encode(getattr(value, name), max_bytes, "the result")[1] for name in types
                }
                return _ClassNode(cls=cls.__qualname__, fields=shapes)
        if isinstance(value, Enum) and (place := _make_enum_node(value)):
            return place
        if isinstance(value, str | int | float):
            return None  # It is equal to its JSON.
        raise WrongReply(f"a {name_of(type(value))} in the result would arrive as plain JSON: {self.problem}")

    def _decode(self, body: bytes, shape: str) -> Any:
        data = super()._decode(body, shape)
        recorded = msgspec.json.decode(shape or "{}")
        if not isinstance(recorded, dict) or _CLASSES not in recorded:
            return data
        try:
            return self._build(data, msgspec.convert(recorded[_CLASSES], _ClassNode, str_keys=True))
        except (LookupError, TypeError, ValueError) as error:
            raise BadBody(f"it does not fit the classes of its annotation: {error!r}") from error

    def _build(self, data: Any, place: _ClassNode | None) -> Any:
        if place is None:
            return data
        if place.container:
            parts = data.values() if isinstance(data, dict) else data
            items = [self._build(part, place.items.get(position)) for position, part in enumerate(parts)]
            content = dict(zip(data, items, strict=True)) if isinstance(data, dict) else items
            return _CONTAINERS[place.container](content)
        if place.enum:
            enum = _import_enum(place.enum)
            return enum[place.member] if place.member else enum(data)
        cls = self._classes[place.cls]
        if place.fields is None:
            return _type_of_class(cls).decode(to_json(data), "")
        types = _types_of_fields(cls)
        names = types.keys() & data.keys()
        return cls(**{name: types[name].decode(to_json(data[name]), place.fields.get(name, "")) for name in names})


def records_classes(shape: str) -> bool:
    """Returns whether a shape has classes that the annotation alone would not bring back."""
    return f'"{_CLASSES}":' in shape or bool(read_records(shape))


def recognize(result_type: ValueType, body: bytes, problem: str) -> Any:
    """Returns the result for which ``Unfaithful`` has reported this problem, if the present annotation, a member of
    its union or a subclass reads the JSON as it was returned. Raises BadBody otherwise."""
    if isinstance(result_type, UncheckedType):
        return with_attributes(result_type.decode(body, ""), recognize(result_type.annotated, body, problem))
    members = union_members(result_type.declared)
    classes = [member for member in members if isinstance(member, type) and member is not object]
    for cls in classes:
        classes.extend(type.__subclasses__(cls))
    named = [cls for cls in classes if f" {cls.__name__} " in problem]
    for annotation in [result_type.declared, *members, *named]:
        with suppress(BadBody):
            value = value_type(annotation).decode(body, "")
            if FINGERPRINT + fingerprint(value) in problem and not has_stand_in(value, result_type.declared):
                return value
    return _read_refusal_of_0_7(result_type, body, problem)


def _read_refusal_of_0_7(result_type: ValueType, body: bytes, problem: str) -> Any:
    """Returns a result that release 0.7 has refused for a change which is harmless. Raises BadBody for any other."""
    is_of_0_7 = any(words in problem for words in _WORDS_OF_0_7)
    may_be_other_record = "would be read as" in problem and ExpectedType(result_type.declared).has_union_of_records
    if not is_of_0_7 or may_be_other_record or isinstance(result_type, RecordedClasses):
        raise BadBody(problem)
    value = result_type.decode(body, "")
    if result_type.store(value, sys.maxsize).problem:
        raise BadBody(problem)
    warn_once(result_type.name, f"is read by its annotation, although {problem.partition(':')[0]}")
    return value


def from_plain_json(result_type: ValueType, body: bytes) -> Any:
    """Decodes JSON whose classes were not recorded. Raises BadBody unless the annotation leaves no doubt about
    them."""
    if isinstance(result_type, UncheckedType):
        raise BadBody("the annotation of such a step is not applied")
    annotation = result_type.declared
    if not isinstance(result_type, RecordedClasses) and not _may_confuse_classes(annotation):
        return result_type.decode(body, "")
    data = parse(body)
    members = union_members(annotation)
    if len(members) > 1:
        return _decode_only_fitting_member(members, body)
    if get_origin(members[0]) is list and isinstance(data, list):
        item_type = value_type(get_args(members[0])[0])
        return [from_plain_json(item_type, to_json(item)) for item in data]
    raise BadBody(result_type.problem if isinstance(result_type, RecordedClasses) else _UNCLEAR)


def _decode_only_fitting_member(members: list[Any], body: bytes) -> Any:
    """Decodes JSON to the only member of a union that it fits, if that keeps all its fields. Raises BadBody."""
    data = parse(body)
    values = []
    for member in members:
        member_type = value_type(member)
        if isinstance(member_type, RecordedClasses) and get_origin(member) is not list:  # It may be the right one.
            raise BadBody(member_type.problem)
        with suppress(BadBody):
            values.append(from_plain_json(member_type, body))
    if len(values) != 1 or (isinstance(data, dict) and not data.keys() <= set(parse(to_json(values[0])))):
        raise BadBody(_UNCLEAR)
    return values[0]


def _may_confuse_classes(annotation: Any) -> bool:
    """Returns whether pydantic decodes several classes of the annotation. Of a union, it takes any that fits."""
    classes = [cls for cls in _classes_in(annotation).values() if is_dataclass(cls) or is_pydantic(cls)]
    return len(classes) > 1 and decoded_by_pydantic(arguments_type("Result", {"result": annotation}))


def _make_enum_node(member: Enum) -> _ClassNode | None:
    """Returns None if other processes cannot import the enum."""
    enum = type(member)
    path = f"{enum.__module__}:{enum.__qualname__}"
    with suppress(LookupError):
        if _import_enum(path) is enum:
            return _ClassNode(enum=path, member=member.name if member.name in enum.__members__ else "")
    return None


def _import_enum(path: str) -> type[Enum]:
    with suppress(ImportError, AttributeError, ValueError):
        found = resolve_name(path)
        if isinstance(found, type) and issubclass(found, Enum):
            return found
    raise LookupError(f"there is no enum {path}")


def _container_name(value: Any) -> str:
    """Returns the key of the value's class in ``_CONTAINERS``, or an empty string if it is no container."""
    if not isinstance(value, list | tuple | dict) or (isinstance(value, tuple) and fields_of(value)):
        return ""
    if isinstance(value, defaultdict):
        name = f"defaultdict {name_of(value.default_factory)}"
        return name if name in _CONTAINERS else "dict"
    return next(cls.__name__ for cls in type(value).__mro__ if _CONTAINERS.get(cls.__name__) is cls)


def _is_scalar(value: Any) -> bool:
    is_json = type(value) in (str, int, float, bool, type(None))
    return is_json or is_secret_type(type(value)) or isinstance(shape_of(value), str)


def _classes_in(annotation: Any) -> dict[str, Any]:
    """Returns the classes that an annotation names, also in the fields of a TypedDict, by their names."""
    classes = {}
    parts = [annotation]
    for part in parts:
        part = getattr(part, "__value__", part)
        inside = list(get_args(part))
        cls = get_origin(part) or part
        if hasattr(cls, "__required_keys__"):
            inside += field_types(cls)
        elif isinstance(cls, type) and cls not in (Any, object):
            classes[cls.__qualname__] = cls
        parts += [inner for inner in inside if inner not in parts]
    return classes


@lru_cache(1000)
def _types_of_fields(cls: Any) -> dict[str, ValueType]:
    """Returns the types of the fields that a dataclass takes. It is empty for other classes, and if the annotations
    cannot be read."""
    hints = field_hints(cls)
    if not hints or not is_dataclass(cls):
        return {}
    return {field.name: value_type(hints[field.name]) for field in fields(cls) if field.init}
