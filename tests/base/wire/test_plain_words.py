"""Tests the sentences for msgspec's real errors, whose wording a new release of it may change."""

from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID

import pytest
from msgspec import Meta, Struct

from postroom.base.wire.codec import BadBody, Codec, to_json
from postroom.base.wire.plain_words import in_plain_words


@dataclass
class Address:
    city: str


class Strict(Struct, forbid_unknown_fields=True):
    pass


@pytest.mark.parametrize(
    ("annotation", "value", "sentence"),
    [
        (bool | None, "False", "x must be true or false or null"),
        (Annotated[int, Meta(ge=1)], 0, "x must be a whole number >= 1"),
        (Literal["a"], "b", "x must be one of the values that its type allows"),
        (Decimal, "a", "x must be a number"),
        (date, "31.1.2027", "x must be a date such as 2027-01-31"),
        (datetime, "today", "x must be a date and time such as 2027-01-31T09:30:00Z"),
        (time, "9", "x must be a time such as 09:30:00"),
        (timedelta, "90s", "x must be a duration such as PT90S"),
        (UUID, "7", "x must be a UUID"),
        (bytes, "!", "x must be a text in Base64"),
        (dict[int, int], {"a": 1}, "each key of x must be a whole number"),
        (list[Address], [{"city": 7}], "x[0].city must be a text"),
        (Address, {}, "x.city is missing"),
        (Strict, {"city": 7}, "x.city is unknown"),
    ],
)
def test_an_error_names_the_place_and_what_belongs_there(annotation, value, sentence):
    with pytest.raises(BadBody) as raised:
        Codec(annotation).decode(to_json(value))
    assert in_plain_words(str(raised.value), "x") == sentence
