"""Says which classes an annotation allows at each place of a value. Each annotation is analysed only once."""

from collections.abc import Iterator, Mapping
from functools import cached_property, lru_cache
from types import GenericAlias
from typing import Any, Final, Literal, TypeVar, get_args, get_origin

from postroom.base.system.annotations import extra_items_type, union_members
from postroom.base.wire.records import field_annotations, field_names, without_parameters

JSON_SCALARS: Final = frozenset((str, int, float, bool, type(None)))
JSON_TYPES: Final = JSON_SCALARS | {list, dict}


class ExpectedType:
    """The union of the annotations that apply to one place. ``is_open`` says that any value is allowed."""

    def __init__(self, *annotations: Any) -> None:
        self.members: list[Any] = []
        for annotation in annotations:
            self.members += union_members(annotation)
        self.classes = frozenset(filter(None, map(_class_of, self.members)))
        self.is_open = not self.members or any(map(_is_open, self.members))

    def member_for(self, value: Any) -> type | None:
        """Returns the most specific of the classes that the value is an instance of."""
        for cls in type(value).__mro__:
            if cls in self.classes:
                return cls
        return None

    def child(self, step: str | int) -> ExpectedType:
        """Returns what is expected at a key of a mapping, or at a position of a collection."""
        return self.named_children.get(step) or self.items

    @cached_property
    def named_children(self) -> dict[str | int, ExpectedType]:
        """The fields of a TypedDict, and the positions of a tuple of fixed length."""
        annotations: dict[str | int, list[Any]] = {}
        for member in self.members:
            for step, annotation in _named_annotations(member).items():
                annotations.setdefault(step, []).append(annotation)
        return {step: ExpectedType(*step_annotations) for step, step_annotations in annotations.items()}

    @cached_property
    def items(self) -> ExpectedType:
        """The items of a collection, the values of a mapping, and the extra items of a TypedDict."""
        annotations: list[Any] = []
        for member in self.members:
            if _is_typed_dict(get_origin(member) or member):
                annotations += _extra_annotations(member)
            elif _is_mapping(member):
                annotations += get_args(member)[1:]
            elif get_origin(member) is not Literal:
                annotations += get_args(member)[:1]
        return ExpectedType(*annotations)

    @cached_property
    def is_typed_dict(self) -> bool:
        return any(_is_typed_dict(get_origin(member) or member) for member in self.members)

    @cached_property
    def extra_items(self) -> Any:
        """The annotation of a TypedDict's extra items, or None if it has none."""
        return next((annotation for member in self.members for annotation in _extra_annotations(member)), None)

    @cached_property
    def keys(self) -> ExpectedType:
        """The keys of a mapping."""
        annotations: list[Any] = []
        for member in filter(_is_mapping, self.members):
            annotations += get_args(member)[:1]
        return ExpectedType(*annotations)

    @cached_property
    def key_list(self) -> ExpectedType:
        """A list of the keys of a mapping."""
        return ExpectedType(*(GenericAlias(list, member) for member in self.keys.members))

    @cached_property
    def reachable_classes(self) -> frozenset[type]:
        """The classes that are named here, or at any depth below."""
        classes: set[type] = set()
        for place in self._descend():
            classes |= place.classes
        return frozenset(classes)

    @cached_property
    def has_records(self) -> bool:
        """Whether a record is named here, or at any depth below."""
        return any(map(_is_record_class, self.reachable_classes))

    @cached_property
    def has_typed_dicts(self) -> bool:
        """Whether a TypedDict is named here, or at any depth below."""
        return any(place.is_typed_dict for place in self._descend())

    @cached_property
    def has_extra_items(self) -> bool:
        """Whether a TypedDict with extra items is named here, or at any depth below."""
        return any(place.extra_items is not None for place in self._descend())

    @cached_property
    def has_union_of_records(self) -> bool:
        """Whether a union here, or at any depth below, has several members with records."""
        for place in self._descend():
            record_members = [member for member in place.members if _mentions_record(member)]
            if len(record_members) > 1:
                return True
        return False

    def _descend(self) -> Iterator[ExpectedType]:
        """Yields this type, and each type that is nested in it at any depth."""
        places = [self]
        annotations_by_id = {}
        for place in places:
            yield place
            for member in place.members:
                for annotation in _inner_annotations(member):
                    if id(annotation) not in annotations_by_id:  # Not every annotation can be hashed.
                        annotations_by_id[id(annotation)] = annotation
                        places.append(ExpectedType(annotation))


@lru_cache(1000)
def expected_fields(record_class: Any) -> dict[str, ExpectedType]:
    return {name: ExpectedType(annotation) for name, annotation in field_annotations(record_class).items()}


def _is_open(annotation: Any) -> bool:
    return annotation is Any or annotation is object or isinstance(annotation, TypeVar)


def _class_of(annotation: Any) -> type | None:
    cls = get_origin(annotation) or annotation
    if not isinstance(cls, type) or cls in (Any, object):
        return None
    if _is_typed_dict(cls):
        return dict
    return without_parameters(cls)


def _named_annotations(annotation: Any) -> Mapping[Any, Any]:
    cls = get_origin(annotation) or annotation
    if _is_typed_dict(cls):
        return field_annotations(cls)
    if cls is tuple and ... not in get_args(annotation):
        return dict(enumerate(get_args(annotation)))
    return {}


def _inner_annotations(annotation: Any) -> list[Any]:
    cls: Any = get_origin(annotation) or annotation
    if _is_typed_dict(cls) or _is_record_class(cls):
        return [*get_args(annotation), *field_annotations(cls).values(), *_extra_annotations(cls)]
    return list(get_args(annotation))


def _extra_annotations(annotation: Any) -> list[Any]:
    cls = get_origin(annotation) or annotation
    extra_items = extra_items_type(cls) if _is_typed_dict(cls) else None
    return [] if extra_items is None else [extra_items]


def _mentions_record(annotation: Any) -> bool:
    return _is_record_class(_class_of(annotation)) or any(map(_mentions_record, get_args(annotation)))


def _is_record_class(cls: Any) -> bool:
    return isinstance(cls, type) and field_names(cls) is not None


def _is_typed_dict(cls: Any) -> bool:
    return hasattr(cls, "__required_keys__")


def _is_mapping(annotation: Any) -> bool:
    cls = _class_of(annotation)
    return cls is not None and issubclass(cls, Mapping)


ANYTHING: Final = ExpectedType()
