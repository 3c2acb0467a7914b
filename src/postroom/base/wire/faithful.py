"""Decides whether a value arrives as it was sent. Arguments, results, notifications and schedules all ask here.

A value is faithful if reading it back gives the same classes at every depth, and writing that again gives the same
JSON. A conversion that the annotation asks for is no change: a tuple for a list, an int for a float, a dict for its
model. Validators may convert such an input, because they see it for the first time. They must not convert the
content of an object, which has been through them already.
"""

import marshal
from collections import deque
from collections.abc import Iterator, Mapping
from enum import Enum, auto
from functools import lru_cache
from typing import Any, Final, get_args, get_origin

import msgspec
from msgspec import Struct

from postroom.base.system.annotations import alternatives, field_hints

from .secret import MASK, is_masked, is_only_mask, is_secret_type

Path = tuple[str | int, ...]
"""Leads to a part of a value, by the names of fields, the keys that are text, and otherwise by positions."""

_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)
_SCALARS: Final = frozenset((str, int, float, bool, type(None)))
_JSON_TYPES: Final = _SCALARS | {list, dict}


class Kind(Enum):
    UNTYPED = auto()
    """The part arrives as plain JSON, because no annotation asks for its class."""
    BASE_CLASS = auto()
    OTHER_CLASS = auto()
    CONTENT = auto()


class Change(Struct, frozen=True):
    """A part of a value that does not arrive as it was sent."""

    kind: Kind
    path: Path
    sent: Any
    arriving: Any

    def describe(self) -> str:
        """Returns the problem, its place and its remedy, without the value."""
        place = "$" + "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in self.path)
        if self.kind is Kind.CONTENT:
            return (
                f"`{place}` would change when it is read, because validators and __post_init__ run again: make them "
                "keep a value that they have already converted"
            )
        remedy = "name its class in the annotation, and give the classes of a union a Literal field or a tag"
        return f"{type(self.sent).__name__} would be read as {type(self.arriving).__name__} at `{place}`: {remedy}"


def is_builtin(value: Any) -> bool:
    """Returns whether a value has only Python's built-in types, and no subclasses of them, at any depth."""
    try:
        marshal.dumps(value)  # It refuses all other types, and is much faster than a loop.
    except ValueError:
        return False
    return True


def changes(sent: Any, arriving: Any, annotation: Any, *, is_validated: bool = False) -> list[Change]:
    """Compares a value with what its JSON decodes to. ``is_validated`` says that even its plain parts have been
    through the annotation's validators."""
    if is_builtin(sent) and sent == arriving:
        return []
    return list(_compare(sent, arriving, _Place((), annotation, is_validated)))


class _Place(Struct, frozen=True):
    path: Path
    annotation: Any
    """The annotation of the nearest field around this place."""
    is_validated: bool

    def of_item(self, step: str | int) -> "_Place":
        annotation = self.annotation
        if hasattr(annotation, "__required_keys__"):
            annotation = _hints(annotation).get(step)
        return _Place((*self.path, step), annotation, self.is_validated)


def _compare(sent: Any, arriving: Any, place: _Place) -> Iterator[Change]:
    if type(sent) is not type(arriving) and (kind := _change_of_class(sent, arriving, place)):
        yield Change(kind, place.path, sent, arriving)
        if kind is not Kind.BASE_CLASS:
            return
    if is_builtin(sent) and type(sent) is type(arriving) and sent == arriving:
        return
    if has_fields(arriving) and (has_fields(sent) or isinstance(sent, Mapping)):
        yield from _compare_fields(sent, arriving, place)
    elif isinstance(sent, Mapping) and isinstance(arriving, Mapping):
        yield from _compare_mappings(sent, arriving, place)
    elif isinstance(sent, _COLLECTIONS) and isinstance(arriving, _COLLECTIONS):
        yield from _compare_items(sent, arriving, place)
    elif place.is_validated and _has_other_content(sent, arriving):
        yield Change(Kind.CONTENT, place.path, sent, arriving)


def _change_of_class(sent: Any, arriving: Any, place: _Place) -> Kind | None:
    if has_fields(sent) and has_fields(arriving):
        sent_class, arriving_class = _without_parameters(type(sent)), _without_parameters(type(arriving))
        is_of_script = "__main__" in (sent_class.__module__, arriving_class.__module__)  # It may be imported twice.
        if sent_class is arriving_class or (is_of_script and _class_name(sent) == _class_name(arriving)):
            return None
        if issubclass(arriving_class, sent_class) and _is_narrowed(sent_class, arriving_class, place.annotation):
            return None
        return Kind.BASE_CLASS if issubclass(sent_class, arriving_class) else Kind.OTHER_CLASS
    is_input = type(sent) in _JSON_TYPES and not place.is_validated
    if is_input or type(sent) is tuple or is_secret_type(type(arriving)):
        return None
    if isinstance(sent, str | int | float) and type(arriving) in _JSON_TYPES and sent == arriving:
        return None
    if _are_alternatives(sent, arriving, place.annotation):
        return Kind.OTHER_CLASS
    if type(arriving) in _JSON_TYPES and (has_fields(sent) or not isinstance(sent, (Mapping, *_COLLECTIONS))):
        return None if type(sent) in _JSON_TYPES else Kind.UNTYPED
    return None


def _is_narrowed(sent: type, subclass: type, annotation: Any) -> bool:
    """Returns whether the annotation names only the class that was sent. Its own validator has then chosen the
    subclass, as that of pydantic-ai does for an image."""
    named = [cls for classes in _unions(annotation) for cls in classes]
    return sent in named and subclass not in named


def _are_alternatives(sent: Any, arriving: Any, annotation: Any) -> bool:
    """Returns whether the values belong to different members of a union in the annotation."""
    for classes in _unions(annotation):
        of_sent = next((cls for cls in type(sent).__mro__[:-1] if cls in classes), None)
        of_arriving = next((cls for cls in type(arriving).__mro__[:-1] if cls in classes), None)
        if of_sent is not None and of_arriving is not None and of_sent is not of_arriving:
            return True
    return False


def _unions(annotation: Any) -> Iterator[list[Any]]:
    """Yields the classes of each union at any depth of an annotation. A single class is a union of one."""
    parts = [annotation]
    for part in parts:
        members = alternatives(part)
        yield [get_origin(member) or member for member in members]
        for member in members:
            inside = _hints(member).values() if hasattr(member, "__required_keys__") else get_args(member)
            parts += [inner for inner in inside if inner not in parts]


def _compare_fields(sent: Any, arriving: Any, place: _Place) -> Iterator[Change]:
    is_object = has_fields(sent)
    given = _fields(sent) if is_object else sent
    hints = _hints(arriving.__class__)
    for name, field in _fields(arriving).items():
        if name not in given:
            continue
        if type(field) in _SCALARS and type(given[name]) is type(field) and given[name] == field:
            continue  # Most fields end here, which keeps large values quick.
        found = list(_compare(given[name], field, _Place((*place.path, name), hints.get(name), is_object)))
        if found and _is_written_alike(sent, arriving, name):  # pydantic writes all secrets alike.
            found = [
                change for change in found if change.kind is not Kind.CONTENT or is_secret_type(type(change.sent))
            ]
        yield from found


def _is_written_alike(sent: Any, arriving: Any, name: str) -> bool:
    """Returns whether two models write the same JSON for a field, as when its serializer rounds it."""
    if not (_is_model(type(sent)) and _is_model(type(arriving))):
        return False
    options = {"include": None if name == "root" else {name}, "warnings": False}
    return bool(sent.model_dump_json(**options) == arriving.model_dump_json(**options))


def _compare_mappings(sent: Mapping[Any, Any], arriving: Mapping[Any, Any], place: _Place) -> Iterator[Change]:
    if all(type(key) is str for key in arriving) and arriving.keys() <= sent.keys():
        for key, item in arriving.items():
            yield from _compare(sent[key], item, place.of_item(key))
    elif len(sent) == len(arriving):
        for position, (sent_key, key) in enumerate(zip(sent, arriving, strict=True)):
            yield from _compare(sent_key, key, place)
            yield from _compare(sent[sent_key], arriving[key], place.of_item(position))
    elif place.is_validated:
        yield Change(Kind.CONTENT, place.path, sent, arriving)


def _compare_items(sent: Any, arriving: Any, place: _Place) -> Iterator[Change]:
    if isinstance(arriving, set | frozenset):
        sent, arriving = _sorted_distinct(sent), _sorted_distinct(arriving)
    if len(sent) == len(arriving):
        for position, (sent_item, item) in enumerate(zip(sent, arriving, strict=True)):
            yield from _compare(sent_item, item, place.of_item(position))
    elif place.is_validated:
        yield Change(Kind.CONTENT, place.path, sent, arriving)


def _sorted_distinct(items: Any) -> list[Any]:
    by_outline = {_outline(item): item for item in items}
    return [by_outline[outline] for outline in sorted(by_outline)]


def _has_other_content(sent: Any, arriving: Any) -> bool:
    if is_secret_type(type(arriving)):
        is_readable = not is_masked(arriving) and not is_only_mask(arriving)
        return is_readable and type(sent) is type(arriving) and sent != arriving
    are_numbers = isinstance(sent, int | float) and isinstance(arriving, int | float)
    if not are_numbers and not isinstance(sent, type(arriving)):
        return False
    # The same time in a ZoneInfo and with its offset is unequal in the hour that the clocks repeat.
    return (sent == arriving) is not True and _outline(sent) != _outline(arriving)


def fingerprint(value: Any) -> str:
    """Returns a digest of a value's classes and content, by which another process can recognize it. It says nothing
    about secrets."""
    from hashlib import sha256

    return sha256(_outline(value).encode()).hexdigest()[:12]


def _outline(value: Any) -> str:
    if is_secret_type(type(value)):
        return MASK
    if has_fields(value):
        return _outline(_fields(value)) + _class_name(value)
    if isinstance(value, Mapping):
        return "{" + ",".join(sorted(map(_outline, value.items()))) + "}"
    if isinstance(value, _COLLECTIONS):
        items = map(_outline, value)
        return "[" + ",".join(sorted(items) if isinstance(value, set | frozenset) else items) + "]"
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    text = msgspec.json.encode(value, enc_hook=_as_text).decode()
    is_json = isinstance(value, str | int | float) and not isinstance(value, Enum)
    return text if is_json else text + _class_name(value)


def _as_text(value: Any) -> str:
    return str(value).encode().decode()  # ``str`` alone may return a subclass.


def has_fields(value: Any) -> bool:
    """Returns whether a value is a model, a dataclass, a struct, a named tuple or an instance of an attrs class."""
    return _field_names(type(value)) is not None  # type: ignore[arg-type]  # every class is hashable


def _fields(value: Any) -> dict[str, Any]:
    fields = {name: getattr(value, name, None) for name in _field_names(value.__class__) or ()}
    return fields | (value.model_extra or {}) if _is_model(type(value)) else fields


@lru_cache(1000)
def _field_names(cls: Any) -> list[str] | None:
    """Returns the fields that are neither excluded nor private, or None for a class such as ``int``."""
    if _is_model(cls):
        return [name for name, field in cls.model_fields.items() if not field.exclude]
    if issubclass(cls, Enum):
        return None
    if issubclass(cls, tuple):
        names = getattr(cls, "_fields", None)
    elif hasattr(cls, "__attrs_attrs__"):
        names = [attribute.name for attribute in cls.__attrs_attrs__]
    else:
        names = getattr(cls, "__struct_fields__", getattr(cls, "__dataclass_fields__", None))
    return None if names is None else [name for name in names if not name.startswith("_")]


@lru_cache(1000)
def _hints(cls: Any) -> Mapping[Any, Any]:
    if _is_model(cls):
        return {name: field.annotation for name, field in cls.model_fields.items()}
    return field_hints(cls) or {}


def _is_model(cls: Any) -> bool:
    return hasattr(cls, "model_dump_json") and hasattr(cls, "model_fields")


def _class_name(value: Any) -> str:
    return _without_parameters(type(value)).__qualname__


def _without_parameters(cls: type) -> type:
    """Returns ``Page`` for the generic model ``Page[Item]``, which pydantic makes a class of its own."""
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls


def warn_of_lost_classes(subject: str, found: list[Change]) -> None:
    """Warns once about each class with fields that arrives as another one."""
    for change in found:
        if has_fields(change.sent):
            warn_once(subject, type(change.sent).__name__, type(change.arriving).__name__)


@lru_cache(1000)
def warn_once(subject: str, sent: str, arriving: str) -> None:
    """Logs that the class named ``sent`` arrives as another one."""
    import logging  # --help does without

    text = "%s has a %s, which arrives as a %s. Convert it yourself if that is intended"
    logging.getLogger("postroom").warning(text, subject, sent, arriving)
