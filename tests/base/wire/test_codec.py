"""Tests encoding typed payloads as JSON, decoding them, and rejecting invalid ones."""

import datetime
import enum
import math
import uuid
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, TypedDict

import msgspec
import pydantic
import pytest
from pydantic.alias_generators import to_camel

from postroom.base.wire.codec import BadBody, Codec
from postroom.errors import DeclarationError, WrongPayload


class Mapping(TypedDict):
    email: str
    team: int


@dataclass(frozen=True)
class Data:
    email: str
    team: int
    tags: list[str] = field(default_factory=list)


@dataclass(slots=True)
class Slotted:
    email: str
    team: int
    weight: float | None = None


class Structure(msgspec.Struct):
    email: str
    team: int
    weight: float | None = None


class Model(pydantic.BaseModel):
    email: str
    team: int
    weight: float | None = None


ADA: dict[str, Any] = {"email": "ada@example.com", "team": 7}
TYPED = [Mapping, Data, Slotted, Structure, Model]


@pytest.mark.parametrize("payload_type", TYPED)
def test_an_instance_or_a_mapping_is_decoded_as_the_payload_type(payload_type: Any) -> None:
    codec: Codec[Any] = Codec(payload_type)
    body = codec.encode("q", payload_type(**ADA))
    assert codec.decode(body) == payload_type(**ADA)
    assert codec.decode(codec.encode("q", ADA)) == payload_type(**ADA)


@pytest.mark.parametrize("payload_type", TYPED)
def test_unknown_fields_are_ignored(payload_type: Any) -> None:
    decoded: Any = Codec(payload_type).decode(b'{"team": 7, "new": [1], "email": "ada@example.com"}')
    assert decoded == payload_type(**ADA)


@pytest.mark.parametrize("payload_type", TYPED)
@pytest.mark.parametrize(
    "payload",
    [
        {},
        {"email": "a"},
        {"email": 1, "team": 7},
        {"email": "a", "team": "x"},
        [],
        None,
        7,
        "x",
        object(),
        ADA["email"],
    ],
)
def test_a_wrong_shape_is_refused_when_published(payload_type: Any, payload: Any) -> None:
    with pytest.raises(WrongPayload, match=f"the payload for queue 'q' does not match {payload_type.__qualname__}"):
        Codec(payload_type).encode("q", payload)


@pytest.mark.parametrize("payload_type", [*TYPED, dict, Any, dict[str, Any]])
@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"no json",
        b"{",
        b'{"email": "a", "team": 7',
        b'{"email": "a", "team": 7} x',
        b"\xff\xfe",
        '{"email": "a", "team": 7}'.encode("utf-16"),
        b'{"email": "\xff", "team": 7}',
        pytest.param(b"[" * 300_000 + b"]" * 300_000, id="deep"),
        b'{"email": "a", "team": NaN}',
        b'{"email": "a", "team": 1e400}',
        b'{"email": "a", "team": 1' + b"0" * 5000 + b"}",
    ],
)
def test_invalid_json_raises_bad_body(payload_type: Any, body: bytes) -> None:
    with pytest.raises(BadBody):
        Codec(payload_type).decode(body)


def test_the_last_of_duplicate_keys_counts() -> None:
    assert Codec(Data).decode(b'{"email": "a", "team": 1, "email": "b"}').email == "b"


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_nan_and_infinity_are_refused_instead_of_becoming_null(value: float) -> None:
    for payload in (
        {"weight": value},
        {"deep": [{"weight": value}]},
        Slotted("a", 1, value),
        Structure("a", 1, value),
        Model(email="a", team=1, weight=value),
        [Structure("a", 1, value)],
    ):
        codec: Codec[Any] = Codec(type(payload))
        with pytest.raises(WrongPayload, match="NaN or infinity"):
            codec.encode("q", payload)


@pytest.mark.parametrize("payload_type", [Slotted, Structure, Model])
def test_none_is_sent_as_null(payload_type: Any) -> None:
    assert Codec(payload_type).decode(Codec(payload_type).encode("q", payload_type(**ADA))).weight is None


@pytest.mark.parametrize(
    "payload", [{"a": object()}, {"a": "\ud800"}, {1: {2: {(3, 4): 5}}}, {"a": lambda: None}, {"a": 1j}]
)
def test_what_json_cannot_carry_is_refused(payload: Any) -> None:
    with pytest.raises(WrongPayload):
        Codec(dict).encode("q", payload)


@pytest.mark.medium
def test_a_very_deep_or_circular_payload_is_refused() -> None:
    deep: list[Any] = []
    for _ in range(300_000):
        deep = [deep]
    with pytest.raises(WrongPayload):
        Codec(list).encode("q", deep)
    circular_payload: dict[str, Any] = {}
    circular_payload["self"] = circular_payload
    with pytest.raises(WrongPayload):
        Codec(dict).encode("q", circular_payload)


def test_large_numbers_stay_whole() -> None:
    codec: Codec[Any] = Codec(dict)
    assert codec.decode(codec.encode("q", {"n": 2**63, "m": 10**30})) == {"n": 2**63, "m": 10**30}


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Rich:
    at: datetime.datetime
    id: uuid.UUID
    price: Decimal
    colour: Colour


def test_datetimes_uuids_decimals_and_enums_survive_a_round_trip() -> None:
    rich = Rich(datetime.datetime.now(datetime.UTC), uuid.uuid4(), Decimal("1.10"), Colour.RED)
    assert Codec(Rich).decode(Codec(Rich).encode("q", rich)) == rich


@pytest.mark.parametrize("payload_type", [complex, type(lambda: 0), int | Data | Slotted])
def test_an_undecodable_payload_type_is_refused(payload_type: Any) -> None:
    with pytest.raises(DeclarationError, match="cannot be a payload type"):
        Codec(payload_type)


@pytest.mark.parametrize("payload_type", TYPED)
def test_convert_validates_parsed_json_against_the_type(payload_type: Any) -> None:
    assert Codec(payload_type).convert(ADA) == payload_type(**ADA)
    with pytest.raises(BadBody):
        Codec(payload_type).convert({"email": 7})


class Camel(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(alias_generator=to_camel)

    order_id: int


class Aliases(pydantic.BaseModel):
    one: int = pydantic.Field(validation_alias="oneIn", serialization_alias="oneOut")
    two: int = pydantic.Field(validation_alias=pydantic.AliasChoices("second", "zwei"))
    inner: Camel


class Computed(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="forbid")

    net: int

    @pydantic.computed_field
    @property
    def gross(self) -> int:
        return self.net * 119 // 100


class Outward(pydantic.BaseModel):
    """Its default form has other names than those that it reads."""

    model_config = pydantic.ConfigDict(serialize_by_alias=True)

    one: int = pydantic.Field(serialization_alias="oneOut")


class Embedded(pydantic.BaseModel):
    data: pydantic.Json[Any]


@pytest.mark.parametrize(
    "model",
    [
        Camel(orderId=7),
        Aliases(oneIn=1, second=2, inner={"orderId": 7}),
        Computed(net=100),
        Outward(one=1),
        Embedded(data='{"a": 1}'),
        Embedded(data='"5"'),  # text that would be a number
    ],
    ids=lambda model: type(model).__name__,
)
def test_pydantic_models_arrive_equal(model) -> None:
    codec: Codec[Any] = Codec(type(model))
    assert codec.decode(codec.encode("q", model)) == model


def test_pydantic_fields_have_their_names_on_the_wire_and_may_come_under_their_aliases() -> None:
    codec = Codec(Camel)
    assert codec.encode("q", Camel(orderId=7)) == b'{"order_id":7}'
    assert codec.decode(b'{"orderId": 7}') == codec.convert({"order_id": 7}) == Camel(orderId=7)


def test_computed_fields_are_written_for_other_programs() -> None:
    class Open(Computed):
        model_config = pydantic.ConfigDict(extra="ignore")

    assert Codec(Open).encode("q", Open(net=100)) == b'{"net":100,"gross":119}'


class User:
    pass


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        ({"user": User()}, r"payload\['user'\] is of type User, which is not JSON: send its id"),
        ({"a": [1, {"b": User()}]}, r"payload\['a'\]\[1\]\['b'\] is of type User"),
        ([Data("a", User())], r"payload\[0\]\.team is of type User"),
        (Structure("a", User()), r"payload\.team is of type User"),
        ({"a": {(1, 2): 3}}, r"payload\['a'\] has keys that are not text or numbers"),
        ({"a": ["\ud800"]}, r"payload\['a'\]\[0\]: .*surrogates"),
        (User(), "payload is of type User"),
    ],
)
def test_the_error_says_what_in_the_payload_is_not_json(payload, reason) -> None:
    with pytest.raises(WrongPayload, match=reason):
        Codec(Any).encode("receipts", payload)


def test_a_bad_key_is_reported_in_a_circular_payload() -> None:
    circular_payload: dict[Any, Any] = {(1, 2): 3}
    circular_payload["self"] = circular_payload
    with pytest.raises(WrongPayload, match="has keys that are not text or numbers"):
        Codec(dict).encode("receipts", circular_payload)


def test_subclasses_are_written_as_what_they_extend() -> None:
    """freezegun's datetime, numpy's float64 and many others."""

    class At(datetime.datetime):
        pass

    class Weight(float):
        pass

    class Count(int):
        pass

    @dataclass
    class Parcel:
        at: datetime.datetime
        weight: float
        count: int

    parcel = Codec(Parcel).decode(
        Codec(Parcel).encode("q", Parcel(At(2026, 1, 2, 3, tzinfo=datetime.UTC), Weight(1.5), Count(3)))
    )
    assert parcel == Parcel(datetime.datetime(2026, 1, 2, 3, tzinfo=datetime.UTC), 1.5, 3)
    assert [type(value) for value in (parcel.at, parcel.weight, parcel.count)] == [datetime.datetime, float, int]


def test_text_of_a_subclass_of_str_is_text() -> None:
    """Django's SafeString is one."""

    class Safe(str):
        __slots__ = ()

    assert Codec(Any).encode("q", {"html": Safe("<b>é</b>")}) == '{"html":"<b>é</b>"}'.encode()


def test_fields_that_a_subclass_adds_to_a_model_inside_are_not_stored() -> None:
    class User(pydantic.BaseModel):
        full_name: str = pydantic.Field(alias="fullName")

    class NewUser(User):
        password: str

    class Open(pydantic.BaseModel, extra="allow"):
        pass

    class Note(Open):
        text: str

    new = NewUser(fullName="Ada", password="secret")
    for payload_type, payload in ((User | None, new), (dict[str, list[User]], {"users": (new,)})):
        body = Codec(payload_type, is_read_back=False).encode("q", payload)
        assert b"Ada" in body
        assert b"secret" not in body
    assert b"secret" in Codec(list[User | NewUser]).encode("q", [new])  # the worker gets these
    assert b"hello" in Codec(list[Open], is_read_back=False).encode("q", [Note(text="hello")])


@pytest.mark.parametrize("shape", ["set", "set for a list", "dict for a model", "converted key"])
def test_fields_that_a_subclass_adds_are_not_stored_in_other_containers(shape: str) -> None:
    class User(pydantic.BaseModel, frozen=True):
        name: str

    class NewUser(User, frozen=True):
        password: str

    class Team(pydantic.BaseModel):
        owner: User

    user, new = User(name="Ada"), NewUser(name="Ada", password="secret")
    payload_type, sent, arriving = {
        "set": (set[User], {new}, {user}),
        "set for a list": (list[User], {new}, [user]),
        "dict for a model": (list[Team], [{"owner": new}], [Team(owner=user)]),
        "converted key": (dict[str, User], {1: new}, {"1": user}),
    }[shape]
    with pytest.raises(WrongPayload, match="NewUser would be read as User"):
        Codec(payload_type).encode("q", sent)
    body = Codec(payload_type, is_read_back=False).encode("q", sent)
    assert b"secret" not in body
    assert Codec(payload_type).decode(body) == arriving


def nested(levels: int, leaf: object = None) -> object:
    for _ in range(levels):
        leaf = [leaf]
    return leaf


@pytest.mark.medium
def test_deep_nesting_is_accepted_as_far_as_python_can_and_then_refused_clearly() -> None:
    codec = Codec(Any)
    assert codec.encode("q", nested(700)) == b"[" * 700 + b"null" + b"]" * 700
    with pytest.raises(WrongPayload, match="NaN"):
        codec.encode("q", nested(700, float("nan")))
    with pytest.raises(WrongPayload, match="queue 'q' is nested too deeply"):
        codec.encode("q", nested(300_000))
    with pytest.raises(BadBody, match="nested too deeply"):
        codec.decode(b"[" * 300_000 + b"]" * 300_000)
