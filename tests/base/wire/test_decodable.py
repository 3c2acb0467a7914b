"""A payload type is reported if none of its events could be decoded, and only then."""

import datetime
import enum
import numbers
import pathlib
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, Generic, NamedTuple, Protocol, TypedDict, TypeVar

import msgspec
import pydantic
import pytest

from postroom.base.wire.codec import BadBody, Codec
from postroom.base.wire.decodable import find_decoding_problem
from postroom.errors import DeclarationError

T = TypeVar("T")


class Plain:
    pass


class Colour(enum.Enum):
    RED = "red"


class Number(int):
    pass


class Shape(Protocol):
    sides: int


class Model(pydantic.BaseModel):
    number: int


class Incomplete(pydantic.BaseModel):
    number: "NoSuchType"  # type: ignore[name-defined]  # noqa: F821, UP037


class Arbitrary(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    plain: Plain


class Calling(pydantic.BaseModel):
    call: Callable[[int], int]


class Nested(pydantic.BaseModel):
    models: list["Nested"] = []  # noqa: UP037
    path: pathlib.Path
    price: Decimal


class Node(msgspec.Struct):
    nodes: "list[Node]" = []  # noqa: UP037
    plain: Plain | None = None


class Tree(msgspec.Struct):
    trees: "list[Tree]" = []  # noqa: UP037


class Row(TypedDict):
    cells: list[tuple[int, Plain]]


class Point(NamedTuple):
    at: re.Pattern[str]


@dataclass
class Generally(Generic[T]):  # noqa: UP046
    it: T


@dataclass
class WithNumber:
    number: Number


@dataclass
class WithShape:
    shape: Shape


@dataclass
class Mutable:
    number: int


@dataclass(frozen=True)
class Frozen:
    number: int


@pytest.mark.parametrize(
    ("payload_type", "body", "problem"),
    [
        (Node, b'{"plain": 1}', "Node.plain is a Plain, which cannot be decoded from JSON"),
        (Row, b'{"cells": [[1, {}]]}', "Row.cells[…][…] is a Plain"),
        (Point, b'["x"]', "Point.at is a Pattern"),
        (WithNumber, b'{"number": 1}', "WithNumber.number is a Number"),
        (WithShape, b'{"shape": 1}', "WithShape.shape is a Shape"),
        (list[Arbitrary], b'[{"plain": 1}]', "Arbitrary holds a type that cannot be decoded from JSON"),
        (dict[str, Plain], b'{"a": 1}', "the payload[…] is a Plain"),
        (dict[tuple[int, int], int], b'{"a": 1}', "the payload has keys that are not text or numbers"),
        (dict[bool, int], b'{"true": 1}', "the payload has keys"),
        (set[list[int]], b"[[1]]", "the payload is a set of lists"),
        (frozenset[Mutable], b'[{"number": 1}]', "the payload is a set of lists"),
        (Incomplete, b'{"number": 1}', "Incomplete is not complete: name 'NoSuchType' is not defined"),
        (Arbitrary, b'{"plain": 1}', "Arbitrary holds a type that cannot be decoded from JSON: IsInstanceSchema"),
        (Calling, b'{"call": 1}', "Calling holds a type that cannot be decoded from JSON: CallableSchema"),
    ],
)
def test_an_undecodable_type_is_reported_with_its_field(payload_type: Any, body: bytes, problem: str) -> None:
    assert find_decoding_problem(payload_type).startswith(problem)
    with pytest.raises((BadBody, TypeError, pydantic.PydanticUserError)):
        Codec(payload_type).decode(body)


@pytest.mark.parametrize(
    ("payload_type", "body"),
    [
        (Any, b"[1]"),
        (list[Model], b'[{"number": 1}]'),
        (Model | None, b'{"number": 1}'),
        (None, b"null"),
        (Tree, b'{"trees": [{"trees": []}]}'),
        (Generally, b'{"it": {"a": 1}}'),
        (Generally[numbers.Number], b'{"it": 1.5}'),
        (Generally[Iterable[int]], b'{"it": [1]}'),
        (Generally[object], b'{"it": 1}'),
        (Generally[Annotated[int, msgspec.Meta(gt=0)]], b'{"it": 1}'),
        (set[Frozen], b'[{"number": 1}]'),
        (set[Any], b"[1]"),
        (dict[int | str, Colour], b'{"1": "red"}'),
        (dict[datetime.date, Decimal], b'{"2020-01-01": "1.5"}'),
        (dict[Colour, list[Mutable]], b'{"red": [{"number": 1}]}'),
        (Nested, b'{"models": [{"path": "/", "price": "1"}], "path": "/", "price": "1"}'),
    ],
)
def test_a_decodable_type_is_not_reported(payload_type: Any, body: bytes) -> None:
    assert find_decoding_problem(payload_type) == ""
    Codec(payload_type).decode(body)


def test_a_name_that_is_not_defined_is_a_wrong_declaration() -> None:
    @dataclass
    class Later:
        number: "NoSuchType"  # type: ignore[name-defined]  # noqa: F821, UP037

    with pytest.raises(
        DeclarationError, match=r"payload type .*Later cannot be read: name 'NoSuchType' is not defined; "
    ):
        Codec(Later)
