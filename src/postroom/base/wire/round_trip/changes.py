"""The ways in which a value can change on its way. Two of them are errors, and the others get a warning."""

from collections.abc import Iterable
from enum import Enum, auto
from functools import lru_cache
from typing import Any, Final

from msgspec import Struct

from postroom.base.wire.records import is_record

from .expected import ExpectedType

Path = tuple[str | int, ...]
"""Leads to a part of a value, by the names of fields, the keys that are text, and otherwise by positions."""


class ChangeKind(Enum):
    UNTYPED = auto()
    """The part arrives as plain JSON, because no annotation asks for its class."""
    UNVALIDATED = auto()
    """A field has its annotated class, but its record reads it as another one, as a table of SQLModel does."""
    CONVERTED = auto()
    """A record of a class that the annotation does not allow arrives as the annotated class."""
    BASE_CLASS = auto()
    """A record of a subclass arrives as the annotated class."""
    OTHER_MEMBER = auto()
    """A member of a union arrives as another one, such as a UUID as text."""
    PARSED_INPUT = auto()
    """Plain JSON arrives as a class of its union, although the union also allows it as it is."""
    OTHER_RECORD = auto()
    """A record of a union arrives as another record of it, which is not its base class. This is an error."""
    ORDER = auto()
    """A collection or a text arrives with the same elements in another order."""
    CONTENT = auto()
    """A part arrives with other content, because a validator has run again or JSON is less precise."""
    COMPOUNDING = auto()
    """A validator converts the part further on every round trip: 500, 50,000, 5,000,000. This is an error."""


_NAME_THE_CLASS: Final = "Name its class in the annotation, or convert it yourself if that is intended"
_NAME_ONE_MEMBER: Final = "JSON cannot tell these members of the union apart, so annotate only one of them"
_REMEDIES: Final = {
    ChangeKind.UNTYPED: "Convert it yourself if that is intended",
    ChangeKind.UNVALIDATED: (
        "The class with this field does not convert it back. For a table of SQLModel, pass the row's id, or annotate "
        "a model without table=True"
    ),
    ChangeKind.CONVERTED: _NAME_THE_CLASS,
    ChangeKind.BASE_CLASS: _NAME_THE_CLASS,
    ChangeKind.OTHER_MEMBER: _NAME_ONE_MEMBER,
    ChangeKind.PARSED_INPUT: _NAME_ONE_MEMBER,
}


class ValidatedOwner(Struct, frozen=True):
    """The outermost object around a part that has been through its validators before it was sent."""

    path: Path
    expected: ExpectedType
    sent: Any
    arriving: Any


class ValueChange(Struct, frozen=True):
    """A part of a value that does not arrive as it was sent. ``field`` is its path for people, without positions
    and keys, such as ``$.rows[*].price``."""

    kind: ChangeKind
    path: Path
    field: str
    sent: Any
    arriving: Any
    owner: ValidatedOwner | None = None

    @property
    def is_error(self) -> bool:
        return self.kind in (ChangeKind.OTHER_RECORD, ChangeKind.COMPOUNDING)

    def describe_error(self) -> str:
        """Returns the problem, its place and its remedy, without the value."""
        if self.kind is ChangeKind.COMPOUNDING:
            return (
                f"`{self.field}` would change when it is read, because validators and __post_init__ convert it "
                "again: make them keep a value that they have already converted"
            )
        return (
            f"{type(self.sent).__name__} would be read as {type(self.arriving).__name__} at `{self.field}`: give the "
            "classes of the union a Literal field or a tag"
        )

    def describe_warning(self) -> str:
        """Returns the rest of a sentence that begins with the name of the whole value."""
        sent_class = type(self.sent).__name__
        arriving_class = type(self.arriving).__name__
        if self.kind in _REMEDIES:
            return (
                f"has a {sent_class}, which arrives as a {arriving_class}, at `{self.field}`. {_REMEDIES[self.kind]}"
            )
        if self.kind is ChangeKind.ORDER:
            return f"arrives with another order at `{self.field}`, because a validator or __post_init__ runs again"
        return (
            f"arrives with another value at `{self.field}`, because a validator or __post_init__ runs again, or "
            "because JSON cannot carry all of it. Send the value that should arrive"
        )


def first_error(changes: Iterable[ValueChange]) -> ValueChange | None:
    return next((change for change in changes if change.is_error), None)


def warn_of_changes(subject: str, changes: Iterable[ValueChange]) -> None:
    """Warns once about each field that changes. Scalars without an annotation are known to become plain JSON."""
    replaced_records: set[str] = set()
    for change in changes:
        if change.kind is ChangeKind.UNTYPED and not is_record(change.sent):
            continue
        if change.kind in _REMEDIES and change.field.startswith(tuple(replaced_records)):
            continue
        if change.kind in (ChangeKind.BASE_CLASS, ChangeKind.CONVERTED):
            replaced_records.add(change.field + ".")
        warn_once(subject, change.describe_warning())


@lru_cache(1000)
def warn_once(subject: str, finding: str) -> None:
    import logging  # A late import keeps --help fast.

    logging.getLogger("postroom").warning("%s %s", subject, finding)
