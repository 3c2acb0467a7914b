"""The error for a payload that does not fit names the field, and never shows a value."""

import enum
import traceback
from typing import Annotated, Literal
from uuid import UUID

import pydantic
import pytest
from pydantic_core import PydanticCustomError

from postroom.base.wire.codec import BadBody, Codec
from postroom.errors import WrongPayload

PRIVATE = "grace"


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]


class Colour(enum.Enum):
    RED = "red"


def quoting(value):
    raise ValueError(f"{value} is taken")


def custom(value):
    raise PydanticCustomError("taken", f"{value} is taken")


class Form(pydantic.BaseModel, extra="forbid"):
    number: int = 0
    key: UUID | None = None
    name: Annotated[str, pydantic.AfterValidator(quoting)] = ""
    nick: Annotated[str, pydantic.AfterValidator(custom)] = ""
    scores: dict[str, int] = {}
    pet: Annotated[Cat | Dog, pydantic.Field(discriminator="kind")] | None = None


@pytest.mark.parametrize(
    ("kind", "payload", "said"),
    [
        (Form, {"number": PRIVATE}, "number: Input should be a valid integer"),
        (Form, {"key": PRIVATE}, "key: Input should be a valid UUID"),
        (Form, {"name": PRIVATE}, "name: A validator has refused the value (value_error)"),
        (Form, {"nick": PRIVATE}, "nick: A validator has refused the value (taken)"),
        (Form, {"scores": {PRIVATE: "x"}}, "scores.…: Input should be a valid integer"),
        (Form, {PRIVATE: 1}, "…: Extra inputs are not permitted"),
        (Form, {"pet": {"kind": PRIVATE}}, "does not match any of the expected tags: 'cat', 'dog'"),
        (list[Form] | None, [{"number": PRIVATE}] * 7, "4.number: Input should be a valid integer"),
        (Cat, {"other": PRIVATE}, "kind: Field required"),
        (Cat, PRIVATE, "the payload: Input should be a"),
        (dict[str, Colour], {"a": PRIVATE}, "Invalid enum value - at `$[...]`"),
        (Literal["a"], PRIVATE, "Invalid enum value"),
    ],
)
def test_the_error_and_its_traceback_have_no_value(kind, payload, said):
    codec = Codec(kind)
    with pytest.raises(WrongPayload) as published:
        codec.encode("forms", payload)
    with pytest.raises(BadBody) as upgraded:
        codec.convert(payload)
    assert said in str(published.value)
    for error in (published.value, upgraded.value):
        assert "\n" not in str(error)
        assert PRIVATE not in "".join(traceback.format_exception(error))
