"""Stores the result of a step whose annotation the codec cannot decode, such as a union of dataclasses.

Such a step is not refused, because its flow may never use the result. Instead, its shape records the class at each
place of the value. Only a class that the annotation names is ever built, and the member of an enum is looked up. A
value with any other object is not stored.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import lru_cache, partial
from typing import Any, Final, get_args, get_origin

import msgspec
from msgspec import Struct

from postroom.base.system.annotations import field_hints, field_types, union_members
from postroom.errors import DeclarationError

from .class_names import import_or_none, import_path
from .codec import TOO_DEEP, BadBody, name_of, parse, to_json
from .old_data import read_refusal_of_0_7
from .problem_note import ProblemNote
from .pydantic_types import arguments_type, decoded_by_pydantic
from .records import fields_of, is_pydantic
from .reply import WrongReply
from .round_trip.fingerprint import fingerprint
from .secret import is_secret_type
from .stand_ins import has_stand_in
from .values import UncheckedType, ValueType, shape_of, with_attributes

_CLASSES: Final = "classes"
"""The key that is added to a shape."""

_AMBIGUOUS_CLASS: Final = "its fields do not match exactly one of the annotated classes"

_CONTAINERS: Final[dict[str, Callable[[Any], Any]]] = {
    **{kind.__name__: kind for kind in (list, tuple, dict, Counter, OrderedDict)},
    **{f"defaultdict {kind.__name__}": partial(defaultdict, kind) for kind in (list, set, dict, int, float, str)},
}


class _ClassNode(Struct, omit_defaults=True):
    """Describes how to rebuild one part of a value. Exactly one of ``container``, ``cls`` and ``enum`` is set.

    Attributes:
        container: The name of a container's class, which is a key of ``_CONTAINERS``.
        items: The nodes of those items of the container that need one, by their positions.
        cls: The name of a class that occurs in the annotation.
        fields: The shapes of the fields of that class, if the codec cannot decode it either.
        enum: The import path of an enum that the annotation does not name.
        member: The name of the enum's member. It is empty for a combination of flags.
    """

    container: str = ""
    items: dict[int, _ClassNode] = {}
    cls: str = ""
    fields: dict[str, str] | None = None
    enum: str = ""
    member: str = ""


def value_type(annotation: Any) -> ValueType:
    """Returns the type by which a step's result with this annotation is stored."""
    try:
        return ValueType(annotation)
    except (DeclarationError, TypeError) as error:
        return RecordedClasses(annotation, str(error))


_type_of_class: Final = lru_cache(1000)(value_type)


class RecordedClasses(ValueType):
    """Encodes and decodes results by recording their classes, because the codec cannot decode their annotation.

    A checkpoint without recorded classes is decoded as if the step had no annotation.

    Attributes:
        declared: The annotation, or ``Any`` if it cannot be read.
        problem: Why the codec cannot decode it.
    """

    def __init__(self, declared: Any, problem: str) -> None:
        super().__init__(Any)
        self.declared = declared
        self.problem = problem
        self._classes = _classes_in(declared)

    def encode_unchecked(self, value: Any, max_bytes: int, subject: str) -> tuple[bytes, str]:
        body, shape = super().encode_unchecked(value, max_bytes, subject)
        try:
            if has_stand_in(value, self.declared):
                value = from_plain_json(self, body)
                body, shape = super().encode_unchecked(value, max_bytes, subject)
            node = self._make_node(value, max_bytes)
        except BadBody as error:
            raise WrongReply(f"{subject} does not fit the annotation {self.declared}: {error}") from error
        except RecursionError:
            raise WrongReply(f"{subject} {TOO_DEEP}") from None
        if node is None:
            return body, shape
        shape = msgspec.json.encode({**msgspec.json.decode(shape or "{}"), _CLASSES: node}).decode()
        try:
            self.decode(body, shape)
        except BadBody as error:
            raise WrongReply(f"{subject} cannot be read back: {error}") from error
        return body, shape

    def _make_node(self, value: Any, max_bytes: int) -> _ClassNode | None:
        """Returns what ``_build`` needs for a value, or None if it arrives without that. Raises WrongReply."""
        if isinstance(value, dict) and any(isinstance(key, Enum) and key != key.value for key in value):
            raise WrongReply(f"an enum that is a key in the result would arrive as plain JSON: {self.problem}")
        container = _container_name(value)
        if container:
            return self._make_container_node(container, value, max_bytes)
        if _is_scalar(value):
            return None
        if isinstance(value, set | frozenset) and all(map(_is_scalar, value)):
            return None
        node = self._make_instance_node(value, max_bytes)
        if node is None and isinstance(value, Enum):
            node = _make_enum_node(value)
        if node is not None:
            return node
        if isinstance(value, str | int | float):
            return None  # It is equal to its JSON.
        raise WrongReply(f"a {name_of(type(value))} in the result would arrive as plain JSON: {self.problem}")

    def _make_container_node(self, container: str, value: Any, max_bytes: int) -> _ClassNode | None:
        parts = value.values() if isinstance(value, dict) else value
        items = {}
        for position, part in enumerate(parts):
            node = self._make_node(part, max_bytes)
            if node is not None:
                items[position] = node
        if not items and container in ("list", "dict"):
            return None
        return _ClassNode(container, items)

    def _make_instance_node(self, value: Any, max_bytes: int) -> _ClassNode | None:
        """Returns the node for the value's most specific annotated class that can be rebuilt, or None."""
        for cls in type(value).__mro__:
            if self._classes.get(cls.__qualname__) is not cls:
                continue
            if not isinstance(_type_of_class(cls), RecordedClasses):
                return _ClassNode(cls=cls.__qualname__)
            shapes = {}
            for name, field_type in _types_of_fields(cls).items():
                _, shape = field_type.encode_unchecked(getattr(value, name), max_bytes, "the result")
                shapes[name] = shape
            if shapes:
                return _ClassNode(cls=cls.__qualname__, fields=shapes)
        return None

    def _decode(self, body: bytes, shape: str) -> Any:
        data = super()._decode(body, shape)
        shape_data = msgspec.json.decode(shape or "{}")
        if not isinstance(shape_data, dict) or _CLASSES not in shape_data:
            return data
        try:
            return self._build(data, msgspec.convert(shape_data[_CLASSES], _ClassNode, str_keys=True))
        except (LookupError, TypeError, ValueError) as error:
            raise BadBody(f"it does not fit the classes of its annotation: {error!r}") from error

    def _build(self, data: Any, node: _ClassNode | None) -> Any:
        if node is None:
            return data
        if node.container:
            parts = data.values() if isinstance(data, dict) else data
            items = [self._build(part, node.items.get(position)) for position, part in enumerate(parts)]
            make_container = _CONTAINERS[node.container]
            if isinstance(data, dict):
                return make_container(dict(zip(data, items, strict=True)))
            return make_container(items)
        if node.enum:
            enum = _import_enum(node.enum)
            if node.member:
                return enum[node.member]
            return enum(data)
        cls = self._classes[node.cls]
        if node.fields is None:
            return _type_of_class(cls).decode(to_json(data), "")
        types = _types_of_fields(cls)
        arguments = {}
        for name in types.keys() & data.keys():
            arguments[name] = types[name].decode(to_json(data[name]), node.fields.get(name, ""))
        return cls(**arguments)


def recognize(result_type: ValueType, body: bytes, note: ProblemNote) -> Any:
    """Recovers a result that was stored with the ``note`` that it could not be read back.

    The note has the fingerprint of the original value. The JSON is decoded with the present annotation,
    the members of its union and their subclasses, until one gives that fingerprint. Raises BadBody if none does.
    """
    if isinstance(result_type, UncheckedType):
        return with_attributes(result_type.decode(body, ""), recognize(result_type.annotated, body, note))
    members = union_members(result_type.declared)
    classes = [member for member in members if isinstance(member, type) and member is not object]
    for cls in classes:
        classes.extend(type.__subclasses__(cls))
    named_classes = [cls for cls in classes if note.mentions(cls)]
    for annotation in [result_type.declared, *members, *named_classes]:
        with suppress(BadBody):
            value = value_type(annotation).decode(body, "")
            if note.fingerprint == fingerprint(value) and not has_stand_in(value, result_type.declared):
                return value
    if isinstance(result_type, RecordedClasses):
        raise BadBody(note.text)
    return read_refusal_of_0_7(result_type, body, note.text)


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
    if isinstance(result_type, RecordedClasses):
        raise BadBody(result_type.problem)
    raise BadBody(_AMBIGUOUS_CLASS)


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
    if len(values) != 1:
        raise BadBody(_AMBIGUOUS_CLASS)
    value = values[0]
    if isinstance(data, dict):
        lost_fields = data.keys() - set(parse(to_json(value)))
        if lost_fields:
            raise BadBody(_AMBIGUOUS_CLASS)
    return value


def _may_confuse_classes(annotation: Any) -> bool:
    """Returns whether pydantic decodes several classes of the annotation. Of a union, it takes any that fits."""
    classes = [cls for cls in _classes_in(annotation).values() if is_dataclass(cls) or is_pydantic(cls)]
    return len(classes) > 1 and decoded_by_pydantic(arguments_type("Result", {"result": annotation}))


def _make_enum_node(member: Enum) -> _ClassNode | None:
    """Returns the node for a member of an enum, or None if other processes cannot import the enum."""
    enum = type(member)
    path = import_path(enum)
    if import_or_none(path) is not enum:
        return None
    if member.name in enum.__members__:
        return _ClassNode(enum=path, member=member.name)
    return _ClassNode(enum=path)


def _import_enum(path: str) -> type[Enum]:
    candidate = import_or_none(path)
    if isinstance(candidate, type) and issubclass(candidate, Enum):
        return candidate
    raise LookupError(f"there is no enum {path}")


def _container_name(value: Any) -> str:
    """Returns the key of the value's class in ``_CONTAINERS``, or an empty string if it is no container."""
    if not isinstance(value, list | tuple | dict):
        return ""
    if isinstance(value, tuple) and fields_of(value):  # A named tuple is a record.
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
        nested_types = list(get_args(part))
        cls = get_origin(part) or part
        if hasattr(cls, "__required_keys__"):
            nested_types += field_types(cls)
        elif isinstance(cls, type) and cls not in (Any, object):
            classes[cls.__qualname__] = cls
        parts += [nested_type for nested_type in nested_types if nested_type not in parts]
    return classes


@lru_cache(1000)
def _types_of_fields(cls: Any) -> dict[str, ValueType]:
    """Returns the types of the fields that a dataclass takes. It is empty for other classes, and if the annotations
    cannot be read."""
    hints = field_hints(cls)
    if not hints or not is_dataclass(cls):
        return {}
    return {field.name: value_type(hints[field.name]) for field in fields(cls) if field.init}
