"""Converts results, and the arguments of parallel steps, to JSON and back. It uses the codec of jobs' arguments.

An annotation decides the type. A *shape* beside the JSON records what the annotation does not bring back, so that
every replay sees the value that was returned. It has the note of ``restoring``, as a job's call does, and the classes
of ``exact_classes``. For a value without an annotation it begins with ``shape_of``.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import chain
from operator import attrgetter
from types import NoneType, UnionType
from typing import Any, Final, get_args, get_origin

import msgspec
from msgspec import Struct
from msgspec.inspect import type_info

from postroom.base.system.annotations import type_hint, without_metadata
from postroom.errors import DeclarationError

from . import exact_classes
from .codec import TOO_DEEP, BadBody, Codec, ConvertedTwice, name_of, refuse_unknown, remaining_changes, with_types
from .problem_note import with_fingerprint
from .pydantic_types import arguments_type, decoded_by_pydantic
from .records import fields_of, is_pydantic
from .reply import WrongReply, check_result, encode_result, refuse_repetitive
from .round_trip.changes import ChangeKind, ValueChange
from .round_trip.comparison import compare, is_builtin
from .round_trip.expected import ExpectedType
from .round_trip.extra_items import add_extra_items
from .round_trip.restoring import note_types, read_scalar, scalar_name

MAX_RECORDING_ROUNDS: Final = 10
"""A recorded class may have fields whose classes must be recorded in another round."""

_decode_untyped: Final = Codec[Any](Any).decode
_PLAIN: Final = (str, int, float, bool, type(None))
_RECORDED: Final = (ChangeKind.BASE_CLASS, ChangeKind.OTHER_MEMBER, ChangeKind.OTHER_RECORD)
"""The changes of a result that are undone by recording a class."""
_CONVERSIONS: Final = (ChangeKind.CONVERTED, ChangeKind.DROPPED_FIELD)
"""The changes of a result that its function asks for, by declaring another class."""
_ALL_KEYS: Final = "all_keys"
"""The key of a shape which says that the value's TypedDicts have keys that their classes do not name."""
_TYPES: Final = "types"
"""The key of a shape that has the note of ``restoring``."""
_VAGUE: Final = (Any, object, dict, list, set, frozenset)
"""Annotations that do not say what is inside."""
_ENVELOPE: Final = b'{"result":'
"""A result goes through the codec as the only argument of a call, whose JSON begins with this."""


_SET_OPERATIONS: Final = """
    __and__ __or__ __sub__ __xor__ __rand__ __ror__ __rsub__ __rxor__
    copy difference intersection symmetric_difference union
""".split()  # noqa: SIM905


class SortedSet(set[Any]):
    """A set that iterates in the same order in every process, so that a loop over it can be replayed."""

    def __iter__(self) -> Iterator[Any]:
        return iter(in_order(set.__iter__(self)))


class SortedFrozenSet(frozenset[Any]):
    """A frozen set that iterates in the same order in every process."""

    def __iter__(self) -> Iterator[Any]:
        return iter(in_order(frozenset.__iter__(self)))


def _keeping_order(operation: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a method that returns a new set, which would have the base class."""
    return lambda *operands: with_sorted_sets(operation(*operands))


for _class, _base in ((SortedSet, set), (SortedFrozenSet, frozenset)):
    for _name in _SET_OPERATIONS:
        setattr(_class, _name, _keeping_order(getattr(_base, _name)))


def with_sorted_sets(value: Any) -> Any:
    """Returns a decoded value whose sets, at any depth, iterate in a fixed order. Lists, dicts and objects are
    changed in place. Sets of integers already have such an order."""
    if isinstance(value, set | frozenset):
        if all(type(item) is int for item in value):
            return value
        if isinstance(value, set):
            return SortedSet(value)
        return SortedFrozenSet(value)
    if isinstance(value, list):
        if not _has_only_scalars(value):
            value[:] = map(with_sorted_sets, value)
    elif isinstance(value, dict):
        value.update({key: with_sorted_sets(item) for key, item in value.items()})
    elif isinstance(value, frozendict):
        return frozendict(with_sorted_sets(dict(value)))
    elif type(value) is tuple:
        return tuple(map(with_sorted_sets, value))
    elif not isinstance(value, tuple):
        assign = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
        for name, field in fields_of(value).items():
            if not scalar_name(field.__class__):
                assign(value, name, with_sorted_sets(field))
    return value


def _has_only_scalars(items: list[Any]) -> bool:
    """Returns True for scalars, and for models whose fields are scalars. It is far quicker than visiting each."""
    classes = set(map(type, items))
    if all(map(is_pydantic, classes)) and not any(map(attrgetter("model_extra"), items)):
        field_values = chain.from_iterable(vars(item).values() for item in items)
        classes = set(map(type, field_values))
    return all(map(scalar_name, classes - {NoneType}))


@lru_cache(1000)
def may_contain_sets(annotation: Any) -> bool:
    return decoded_by_pydantic(annotation) or "SetType(" in repr(type_info(annotation))


def in_order(items: Iterator[Any]) -> list[Any]:
    """Sorts the items. If they cannot be compared, it sorts them by their ``repr``."""
    values = list(items)
    try:
        return sorted(values)
    except TypeError:
        return sorted(values, key=repr)


class StoredValue(Struct, frozen=True):
    """A result as it is stored. If it cannot be read back as it was returned, ``problem`` says why. ``body`` is then
    its plain JSON, or ``null`` if it has none."""

    body: bytes
    shape: str = ""
    problem: str = ""


class Unfaithful(WrongReply):
    """A result would not arrive as it was returned. ``body`` is its JSON. The message ends with its fingerprint, so
    that a reader with corrected code can tell whether it has got the value back."""

    def __init__(self, problem: str, value: Any, body: bytes) -> None:
        super().__init__(with_fingerprint(problem, value))
        self.body = body


class ValueType:
    """Encodes and decodes the values of one annotation. Raises DeclarationError if they cannot be JSON."""

    def __init__(self, annotation: Any) -> None:
        self.declared = annotation
        self.annotation = annotation
        self._is_vague = is_vague(annotation)
        self._codec: Codec[dict[str, Any]] = Codec(arguments_type(name_of(annotation), {"result": annotation}))
        self.has_secrets = self._codec.has_secrets
        by_pydantic = decoded_by_pydantic(self._codec.type)
        if not by_pydantic and annotation is not object:
            refuse_unknown(annotation)
        self._by_pydantic = by_pydantic
        self._has_sets = by_pydantic or may_contain_sets(without_metadata(annotation))

    def store(self, value: Any, max_bytes: int) -> StoredValue:
        """Returns what to store for a function that has returned this value. It raises nothing, because the
        function's work is done."""
        try:
            return StoredValue(*self.encode(value, max_bytes))
        except Unfaithful as error:
            return StoredValue(error.body, problem=str(error))
        except WrongReply as error:
            problem = str(error)
        if not self.has_secrets:  # Only the annotation tells which plain values must be encrypted.
            with suppress(WrongReply):
                return StoredValue(encode_result(value, max_bytes), problem=problem)
        return StoredValue(b"null", problem=problem)

    def encode(self, value: Any, max_bytes: int, subject: str = "the result") -> tuple[bytes, str]:
        """Returns the JSON of a value and its shape. Raises WrongReply, which calls the value ``subject``, if
        ``decode`` would fail or give another value."""
        body, shape = self.encode_unchecked(value, max_bytes, subject)
        try:
            note, changes = self._undo_changes(value, body, shape)
            if any(change.kind is ChangeKind.DROPPED_ITEM for change in changes):
                shape = msgspec.json.encode(msgspec.json.decode(shape or "{}") | {_ALL_KEYS: True}).decode()
                note, changes = self._undo_changes(value, body, shape)
            if note or changes:
                recorded = self._record_classes(value, body, shape, max_bytes)
                if recorded != (body, shape):
                    body, shape = recorded
                    note, changes = self._undo_changes(value, body, shape)
        except BadBody as error:
            raise WrongReply(f"{subject} cannot be read back: {error}") from error
        for change in changes:
            if change.kind not in _CONVERSIONS:
                raise Unfaithful(f"in {subject}, {change.describe_error()}", value, body)
        return body, _with_note(shape, note)

    def _record_classes(self, value: Any, body: bytes, shape: str, max_bytes: int) -> tuple[bytes, str]:
        """Returns the JSON and the shape with as many classes as can be recorded. Raises BadBody."""
        if self.declared is Any or (not self._by_pydantic and is_builtin(value)):
            return body, shape  # msgspec has no unions whose members it could confuse.
        tried_paths: set[tuple[str | int, ...]] = set()
        changes = compare(value, self._read_back(body, shape), self._expected, finds_all_classes=True)
        for _ in range(MAX_RECORDING_ROUNDS):
            candidates = [change for change in changes if change.kind in _RECORDED and change.path not in tried_paths]
            if not candidates:
                break
            tried_paths.update(change.path for change in candidates)
            try:
                new_body, new_shape = exact_classes.record(value, body, shape, candidates)
                check_result(value, new_body, max_bytes)
                changes = compare(value, self._read_back(new_body, new_shape), self._expected, finds_all_classes=True)
            except BadBody, WrongReply:
                break
            body, shape = new_body, new_shape
        return body, shape

    def encode_argument(self, value: Any, max_bytes: int) -> tuple[bytes, str, Any]:
        """Returns the JSON, the shape and the note of an argument. As for the arguments of jobs, no classes are
        recorded. Raises WrongReply if it would arrive as another value."""
        body, shape = self.encode_unchecked(value, max_bytes, "the argument")
        try:
            note, changes = self._undo_changes(value, body, shape)
        except BadBody as error:
            raise WrongReply(str(error)) from error
        if changes:
            raise WrongReply(changes[0].describe_error())
        return body, shape, note

    def _undo_changes(self, value: Any, body: bytes, shape: str) -> tuple[Any, list[ValueChange]]:
        if type(value) in _PLAIN and not self._by_pydantic:
            return None, []
        arriving = self._read_back(body, shape)
        note, is_complete = note_types(value, arriving, self._expected, is_call=True)
        if is_complete:
            return note, []
        return note, remaining_changes(value, arriving, body, note, self._expected, self._codec.reread)

    def _read_back(self, body: bytes, shape: str) -> Any:
        try:
            return self._decode_with_classes(body, shape)
        except RecursionError:
            raise BadBody(f"it {TOO_DEEP}") from None

    def restore(self, value: Any, body: bytes, note: Any) -> Any:
        """Returns a decoded value with the types in its note. Raises BadBody."""
        return with_types(value, body, note, self._expected)

    @cached_property
    def _expected(self) -> ExpectedType:
        return ExpectedType(self.declared)

    def encode_unchecked(self, value: Any, max_bytes: int, subject: str) -> tuple[bytes, str]:
        """Returns a value's JSON and shape, without comparing the value with what they decode to."""
        shape = None
        try:
            if self.annotation is Any:
                body = encode_result(value, max_bytes, subject)
            else:
                body = self._encode_validated(value, max_bytes, subject)
            if self._is_vague or isinstance(value, str):
                shape = shape_of(value)
        except RecursionError:
            raise WrongReply(f"{subject} {TOO_DEEP}") from None
        if shape is None:
            return body, ""
        return body, msgspec.json.encode(shape).decode()

    def _encode_validated(self, value: Any, max_bytes: int, subject: str) -> bytes:
        refuse_repetitive(value, subject)
        try:
            envelope, _ = self._codec.round_trip({"result": value})
        except ConvertedTwice as error:
            body = error.body[len(_ENVELOPE) : -1]
            check_result(value, body, max_bytes, subject)
            raise Unfaithful(str(error), error.value["result"], body) from None
        except (BadBody, TypeError, ValueError, OverflowError) as error:
            encode_result(value, max_bytes, subject)  # It explains a value that is no JSON at all.
            raise WrongReply(f"{subject} does not fit the annotation {name_of(self.annotation)}: {error}") from error
        body = envelope[len(_ENVELOPE) : -1]
        check_result(value, body, max_bytes, subject)
        return body

    def decode(self, body: bytes, shape: str) -> Any:
        """Returns the value for the JSON and the shape that ``encode`` has returned. Raises BadBody if they do not
        fit the annotation."""
        value = self._decode_with_classes(body, shape)
        note = _note_in(shape)
        if note:
            value = self.restore(value, body, note)
        if self._has_sets or note or exact_classes.read_records(shape):
            return with_sorted_sets(value)
        return value

    def _decode_with_classes(self, body: bytes, shape: str) -> Any:
        value = self._decode(body, shape)
        if shape and exact_classes.read_records(shape):
            value = exact_classes.restore(value, body, shape, self._expected)
        if f'"{_ALL_KEYS}":' in shape and _ALL_KEYS in msgspec.json.decode(shape):
            add_extra_items(value, _decode_untyped(body), self._expected, lambda items, _: items)
        return value

    def _decode(self, body: bytes, shape: str) -> Any:
        if shape:
            try:
                value = apply_shape(_decode_untyped(body), msgspec.json.decode(shape))
            except (msgspec.DecodeError, ValueError, LookupError, RecursionError) as error:
                raise BadBody(str(error)) from error
            if self._is_vague or (isinstance(value, str) and without_metadata(self.annotation) is str):
                return value
        return self._codec.decode(b"%b%b}" % (_ENVELOPE, body))["result"]


class UncheckedType(ValueType):
    """The result of a partial, a callable object or another queue's handler. It is decoded as if it had no
    annotation. Where the annotation fits, objects also get the attributes of its classes."""

    def __init__(self, annotated: ValueType) -> None:
        super().__init__(Any)
        self.annotated = annotated

    def encode(self, value: Any, max_bytes: int, subject: str = "the result") -> tuple[bytes, str]:
        if self.annotated is ANY:
            return ANY.encode(value, max_bytes, subject)
        if is_builtin(value) or not self.annotated._expected.has_records:
            with suppress(Unfaithful):
                return ANY.encode(value, max_bytes, subject)
        body, shape = self.encode_unchecked(value, max_bytes, subject)
        if is_builtin(value):
            return body, shape
        try:
            annotated_body, annotated_shape = self.annotated.encode(value, max_bytes, subject)
        except Unfaithful:
            raise
        except WrongReply:
            return body, shape
        records = exact_classes.read_records(annotated_shape)
        if records:
            body = annotated_body
        return body, _with_note(exact_classes.with_records(shape, records), _note_in(annotated_shape))

    def decode(self, body: bytes, shape: str) -> Any:
        if self.annotated is ANY:
            return ANY.decode(body, shape)
        data = self._decode(body, shape)
        if note := _note_in(shape):
            data = with_sorted_sets(self.restore(data, body, note))
        if exact_classes.read_records(shape):
            return with_attributes(data, self.annotated.decode(body, shape))
        try:
            return with_attributes(data, self.annotated.decode(body, _with_note("", note)))
        except BadBody:
            return data


def _with_note(shape: str, note: Any) -> str:
    if not note:
        return shape
    shape_data = msgspec.json.decode(shape or "{}")
    is_scalar = isinstance(shape_data, str)
    return msgspec.json.encode(note if is_scalar else shape_data | {_TYPES: note}).decode()


def _note_in(shape: str) -> Any:
    return msgspec.json.decode(shape).get(_TYPES) if f'"{_TYPES}":' in shape else None


def result_type(function: Callable[..., Any]) -> ValueType:
    """Returns the type of a job's kept result. Raises ``UNREADABLE`` and DeclarationError. The metadata of
    ``Annotated`` counts only if the type cannot be read without it, as a union with a discriminator."""
    try:
        return ValueType(type_hint(function, "return"))
    except DeclarationError:
        return ValueType(type_hint(function, "return", include_extras=True))


def is_vague(annotation: Any) -> bool:
    """Returns whether an annotation leaves the values open, as ``dict[str, Any]`` and ``list | None`` do."""
    if annotation in _VAGUE:
        return True
    if get_origin(annotation) not in (dict, list, UnionType):
        return False
    arguments = [argument for argument in get_args(annotation) if argument not in (str, type(None))]
    return bool(arguments) and all(map(is_vague, arguments))


ANY: Final = ValueType(Any)
"""The type of parameters and results without an annotation."""


def shape_of(value: Any) -> Any:
    """Returns what ``apply_shape`` needs to rebuild a value from its JSON, or None if JSON keeps it as it is. A tuple
    needs the note of ``restoring``, and objects with fields become dicts."""
    cls = type(value)
    if cls in _PLAIN:
        return None
    if isinstance(value, dict):
        keys = {str(position): _scalar_name(key) for position, key in enumerate(value) if not isinstance(key, str)}
        item_shapes = _item_shapes(iter(value.values()))
        if keys or item_shapes:
            return {"keys": keys, "values": item_shapes}
        return None
    if isinstance(value, set):
        return {"set": _item_shapes(set.__iter__(value))}
    if isinstance(value, frozenset):
        return {"set": _item_shapes(frozenset.__iter__(value))}
    if isinstance(value, list | tuple):
        item_shapes = _item_shapes(iter(value))
        return {"list": item_shapes} if item_shapes else None
    if isinstance(value, int | float):
        return None
    return _scalar_name(value)


def _scalar_name(value: Any) -> str | None:
    cls: Any = type(value)
    name = "int" if isinstance(value, int) else scalar_name(cls)
    return None if name == "str" else name


def _item_shapes(values: Iterator[Any]) -> dict[str, Any]:
    """Returns the shapes of those items that need one, by their positions as text."""
    shapes = {}
    for position, value in enumerate(values):
        shape = shape_of(value)
        if shape is not None:
            shapes[str(position)] = shape
    return shapes


def apply_shape(data: Any, shape: Any) -> Any:
    """Returns parsed JSON with the types that its shape records."""
    match shape:
        case str(name):
            return read_scalar(data, name)
        case {"keys": keys, "values": values}:
            return {
                apply_shape(key, keys.get(str(position))): apply_shape(value, values.get(str(position)))
                for position, (key, value) in enumerate(data.items())
            }
        case {"list": item_shapes}:
            return [apply_shape(value, item_shapes.get(str(position))) for position, value in enumerate(data)]
        case {"set": item_shapes}:
            items = apply_shape(data, {"list": item_shapes})
            try:
                return with_sorted_sets({tuple(item) if isinstance(item, list) else item for item in items})
            except TypeError:  # they were objects with fields
                return items
    return data


class TypedDictionary(dict[str, Any]):
    """A JSON object that also stands in for an instance of a class with fields. It has the instance's class, is equal
    to it, and has those of its attributes that a dict does not have itself."""

    def __init__(self, data: dict[str, Any], instance: Any) -> None:
        super().__init__(data)
        self._instance = instance

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._instance)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._instance, name)

    def __eq__(self, other: object) -> bool:
        return dict.__eq__(self, other) is True or bool(self._instance == other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __reduce__(self) -> tuple[Any, ...]:
        return TypedDictionary, (dict(dict.items(self)), self._instance)


def with_attributes(data: Any, typed_value: Any) -> Any:
    """Returns parsed JSON in which the objects also behave like their counterparts in ``typed_value``."""
    if isinstance(data, dict) and not isinstance(typed_value, dict):
        return TypedDictionary(data, typed_value)
    if isinstance(data, list | tuple) and isinstance(typed_value, list | tuple):
        return type(data)(map(with_attributes, data, typed_value, strict=True))
    return data
