"""The ways in which a value can change on its way. A change that cannot be undone is refused."""

from enum import Enum, auto
from typing import Any, Final

from msgspec import Struct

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
    """A record of a union arrives as another record of it, which is not its base class."""
    DROPPED_ITEM = auto()
    """A key of a mapping does not arrive, because its TypedDict does not name it."""
    DROPPED_FIELD = auto()
    """A key of a mapping does not arrive, because the record that it becomes has no such field."""
    ORDER = auto()
    """A collection or a text arrives with the same elements in another order."""
    CONTENT = auto()
    """A part arrives with other content, because a validator has run again or JSON is less precise."""
    COMPOUNDING = auto()
    """A validator converts the part further on every round trip: 500, 50,000, 5,000,000."""


_NAME_THE_CLASS: Final = "annotate it with its own class, or convert it yourself"
_NAME_ONE_MEMBER: Final = "JSON cannot tell these members of the union apart, so annotate only one of them"
_REMEDIES: Final = {
    ChangeKind.UNTYPED: _NAME_THE_CLASS,
    ChangeKind.UNVALIDATED: "its owner does not convert it back, so for a table of SQLModel pass the row's id",
    ChangeKind.CONVERTED: _NAME_THE_CLASS,
    ChangeKind.BASE_CLASS: _NAME_THE_CLASS,
    ChangeKind.OTHER_MEMBER: _NAME_ONE_MEMBER,
    ChangeKind.PARSED_INPUT: _NAME_ONE_MEMBER,
    ChangeKind.OTHER_RECORD: "give the classes of the union a Literal field or a tag",
}


class ValidatedOwner(Struct, frozen=True):
    """The outermost object around a part that has been through its validators before it was sent."""

    path: Path
    expected: ExpectedType
    sent: Any
    arriving: Any


class ValueChange(Struct, frozen=True):
    """A part of a value that does not arrive as it was sent. ``field`` is its path for people, without positions
    and keys, such as ``$.rows[*].price``. For a key that is dropped, ``sent`` is the key and ``arriving`` what
    lacks it."""

    kind: ChangeKind
    path: Path
    field: str
    sent: Any
    arriving: Any
    owner: ValidatedOwner | None = None

    def describe_error(self) -> str:
        """Returns the problem, its place and its remedy, without the value."""
        if self.kind is ChangeKind.COMPOUNDING:
            return (
                f"`{self.field}` would change when it is read, because validators and __post_init__ convert it "
                "again: make them keep a value that they have already converted"
            )
        if self.kind is ChangeKind.DROPPED_ITEM:
            return (
                f"{_name_key(self.sent)} at `{self.field}` would be dropped, because its TypedDict does not name it: "
                "leave it out, add it to the class, or give the class extra_items="
            )
        if self.kind is ChangeKind.DROPPED_FIELD:
            return (
                f"{_name_key(self.sent)} at `{self.field}` would be dropped, because "
                f"{type(self.arriving).__name__} has no such field: leave it out, or add it to the class"
            )
        if self.kind in _REMEDIES:
            classes = f"{type(self.sent).__name__} would be read as {type(self.arriving).__name__}"
            return f"{classes} at `{self.field}`: {_REMEDIES[self.kind]}"
        return (
            f"`{self.field}` would change when it is read, because a validator or __post_init__ runs again, or "
            "because JSON cannot carry all of it: send the value that should arrive"
        )


def _name_key(key: Any) -> str:
    """Names a key only if it could be a field. Any other is data, which does not belong into a log."""
    return f"the key {key!r:.80}" if isinstance(key, str) and key.isidentifier() else "a key"
