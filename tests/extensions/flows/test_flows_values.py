"""What a step returns is the same in the first run and in every replay."""

import copy
import json
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, Flag, StrEnum
from functools import partial
from pathlib import PurePosixPath
from typing import Any, Literal, TypedDict
from uuid import UUID

import pydantic
import pytest
from django.utils.safestring import SafeString, mark_safe
from hypothesis import given, settings
from hypothesis import strategies as st

from postroom import Queue, event_status, flow, notify_flow, queue_json_publish
from postroom.base.wire.values import ANY
from postroom.errors import DeclarationError
from postroom.extensions.flows.functions import result_type
from tests.extensions.flows.effects import broken, do, effects, requeue, result_of


class Item(pydantic.BaseModel):
    number: int


class Gift(pydantic.BaseModel):
    card: str = pydantic.Field(alias="cardText")


@dataclass
class Receipt:
    total: int
    items: list[Item]


def items(_) -> list[Item]:
    return [Item(number=1)]


def maybe(_) -> Item | None:
    return Item(number=1)


def either(_) -> list[Item | Gift]:
    return [Item(number=1), Gift(cardText="hello")]


def receipt(_) -> Receipt:
    return Receipt(5, [Item(number=1)])


def rendered(_) -> str:
    return mark_safe("<p>Hello</p>")


def safe(_) -> SafeString:
    return mark_safe("<p>Hello</p>")


def amounts(_) -> dict[int, Decimal]:
    return {17: Decimal("2.50")}


def without_annotation(_):
    return {1: datetime(2026, 1, 2, tzinfo=UTC), "ids": {UUID(int=1)}, "more": [date(2026, 1, 2), timedelta(1)]}


@dataclass
class Paid:
    day: date


@dataclass
class Declined:
    day: date


@dataclass
class Payment:
    outcome: Paid | Declined
    due: date


def charge(_) -> Paid | Declined:
    return Declined(date(2026, 1, 2))


def charges(_) -> dict[int, tuple[Paid | Declined, date]]:
    return {7: (charge(0), date(2026, 1, 3))}


def payment(_) -> Payment:
    return Payment(charge(0), date(2026, 1, 3))


def counts(_) -> Counter[int]:
    return Counter([1, 1, 2])


def groups(_) -> defaultdict[str, list[Paid]]:
    return defaultdict(list, a=[Paid(date(2026, 1, 2))])


def buffer(_):
    return bytearray(b"\x00\xff")


def pure_path(_):
    return PurePosixPath("a/b")


STEPS = [items, maybe, either, receipt, rendered, safe, amounts, without_annotation]
STEPS += [charge, charges, payment, counts, groups, buffer, pure_path]


@pytest.mark.parametrize("parallel", [False, True])
@pytest.mark.parametrize("step", STEPS)
def test_a_result_keeps_its_value_and_type(postroom, step, parallel):
    seen = []

    @flow("shop")
    def sell(run):
        seen.append(run.each(step, [0])[0] if parallel else run.step(step, 0))
        run.sleep(60)

    result_of(postroom, "shop")
    assert seen == [step(0)] * 2
    assert {type(each) for each in seen} == {type(step(0))}


def test_a_checkpoint_without_classes_arrives_as_it_was_stored():
    assert result_type(charge).decode(b'{"day":"2026-01-02"}', "") == {"day": "2026-01-02"}


def unreadable(_) -> "Unknown":  # noqa: F821, UP037
    return charge(0)


@pytest.mark.parametrize("is_child", [False, True])
def test_an_object_that_cannot_be_rebuilt_fails_only_the_flow_that_uses_it(postroom, is_child):
    @flow
    def child(run, _) -> "Unknown":  # noqa: F821, UP037
        return [charge(0)]

    @flow
    def sell(run, uses: bool):
        result = run.step(child if is_child else unreadable, 0)
        return uses and bool(result)

    assert sell.result(sell.enqueue(uses=False)) is False
    sell.enqueue(uses=True)
    with pytest.raises(DeclarationError, match="would arrive as plain JSON"):
        postroom.drain()


def test_a_child_flows_list_of_a_union_arrives_without_an_error_in_the_log(postroom, caplog):
    @flow
    def child(run, _) -> list[Paid | Declined]:
        return [charge(0)]

    @flow
    def sell(run):
        return run.step(child, 0) == [charge(0)]

    assert sell.result(sell.enqueue()) is True
    assert "is done, but" not in caplog.text


class Answer(Enum):
    NO = "no"


class Colour(StrEnum):
    RED = "red"


class Right(Flag):
    READ = 1
    WRITE = 2


@dataclass
class Refused:
    reason: str


class Delivery(TypedDict):
    day: date
    parcels: int


def returning(annotation, value):
    """Returns a step. Each call gives the same step, as if a deploy had changed it."""

    def step():
        effects.append("charged")
        return value

    step.__annotations__["return"] = annotation
    return step


@pytest.mark.parametrize("member", [Answer.NO, Colour.RED, Right.READ | Right.WRITE])
def test_an_enum_arrives_although_the_annotation_cannot_be_read(postroom, member):
    @flow("shop")
    def sell(run):
        alone = run.step(returning("Unknown", member))
        listed = run.step(returning("list[Unknown]", [member]))
        run.sleep(1)
        return alone is member and listed[0] is member

    assert result_of(postroom, "shop") is True


@pytest.mark.parametrize(
    ("annotation", "value", "arrives"),
    [
        (Refused, {"reason": "no"}, Refused("no")),
        (Paid | Refused, {"reason": "no"}, Refused("no")),
        (list[Paid | Refused], [{"day": "2026-01-02"}, Refused("no")], [Paid(date(2026, 1, 2)), Refused("no")]),
        (Paid | Refused | Literal["later"], "later", "later"),
        (Paid | Refused | dict, {"reason": "no"}, {"reason": "no"}),
        (Paid, None, None),
        (str, 7, 7),
        (list[str], [7], [7]),
        (Delivery, {"parcels": "two"}, {"parcels": "two"}),
    ],
)
def test_plain_json_is_converted_to_a_class_that_it_fits(postroom, annotation, value, arrives):
    seen = []
    flow("shop")(lambda run: seen.append(run.step(returning(annotation, value))))
    result_of(postroom, "shop")
    assert seen == [arrives]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Paid, {"reason": "no"}),
        (date, "soon"),
        (list[Paid] | None, [{"reason": "no"}]),
        (Delivery, {"day": "soon", "parcels": 2}),
        (Paid | Declined, {"day": "2026-01-02"}),
        (Paid | Refused, {"reason": "no", "code": 51}),
        ("Unknown", {Answer.NO: 1}),
    ],
)
def test_plain_json_never_stands_in_for_a_class(postroom, annotation, value):
    @flow
    def sell(run, uses: bool):
        result = run.step(returning(annotation, value))
        return uses and bool(result)

    assert sell.result(sell.enqueue(uses=False)) is False
    sell.enqueue(uses=True)
    with pytest.raises(DeclarationError, match="is done, but its result cannot be used"):
        postroom.drain()


@pytest.mark.parametrize(
    ("value", "corrected", "is_read"),
    [
        (Refused("no"), Refused | None, True),
        (Refused("no"), Paid | Refused, True),
        (Refused("no"), Paid, False),
        (Declined(date(2026, 1, 2)), Paid | Declined, False),
        (object(), Refused | None, False),
    ],
)
def test_a_corrected_annotation_reads_a_lost_result(postroom, value, corrected, is_read):
    annotation = "Unknown"
    sell = flow("shop")(lambda run: run.step(returning(annotation, value)) == value)
    flow_id = sell.enqueue()
    postroom.drain(raises=False)
    has_json = type(value) is not object
    assert ("correct the step's return annotation and requeue" in sell.status(flow_id).error) == has_json
    annotation = corrected
    requeue("shop")
    postroom.drain(raises=False)
    status = sell.status(flow_id)
    assert effects == ["charged"]
    if is_read:
        assert status.result is True
    else:
        assert status.state == "dead"
        assert ("present annotation cannot read it either" in status.error) == has_json


@pytest.mark.parametrize(
    "wrap",
    [lambda result: result, lambda result: {"answers": [result]}, lambda result: OrderedDict(answer=result)],
    ids=["bare", "nested", "in a subclass"],
)
def test_a_step_does_not_begin_with_a_lost_result(postroom, wrap):
    annotation = "Unknown"

    def tell(answer):
        do(f"told {answer!r}")

    sell = flow("shop")(lambda run: run.step(tell, wrap(run.step(returning(annotation, Refused("no"))))))
    flow_id = sell.enqueue()
    postroom.drain(raises=False)
    assert "is done, but its result cannot be used" in sell.status(flow_id).error
    annotation = Refused
    requeue("shop")
    postroom.drain()
    assert effects == ["charged", f"told {wrap(Refused('no'))!r}"]


def pack(goods: Receipt | list[Gift] | Answer, item: Item):
    do("packed")


@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [(Receipt, {"total": 1, "items": [{"number": 2}]}), (list[Gift], [{"card": "hello"}]), (Answer, "no")],
)
def test_a_step_is_recognized_after_its_argument_has_become_an_object(postroom, annotation, value, is_parallel):
    """The step that returns the argument gets its annotation while the flow waits."""
    annotations = [Any]

    @flow(max_attempts=1)
    def sell(run):
        result = run.step(returning(annotations[-1], value))
        if is_parallel:
            run.all(partial(pack, result, Item(number=7)))
        else:
            run.step(pack, result, Item(number=7))
        run.wait_for("go")
        return result != value

    flow_id = sell.enqueue()
    postroom.drain()
    annotations.append(annotation)
    notify_flow(sell, flow_id, "go")
    assert sell.result(flow_id) is True
    assert effects == ["charged", "packed"]


def name_types(*days: date, **urls: pydantic.HttpUrl) -> list[str]:
    return [type(value).__name__ for value in (*days, *urls.values())]


def test_variadic_arguments_of_a_parallel_step_follow_their_annotations(postroom):
    flow("shop")(lambda run: run.all(partial(name_types, "2026-01-02", home=pydantic.HttpUrl("https://a.example/"))))
    assert result_of(postroom, "shop") == [["date", "HttpUrl"]]


scalars = st.one_of(
    st.integers(-(2**63), 2**63 - 1),
    st.text(),
    st.uuids(),
    st.dates(),
    st.datetimes(timezones=st.just(UTC)),
    st.decimals(allow_nan=False, allow_infinity=False),
)
values = st.recursive(
    st.one_of(st.none(), st.booleans(), st.binary(), st.timedeltas(), scalars, st.sets(st.integers() | st.uuids())),
    lambda inside: st.lists(inside) | st.dictionaries(st.integers(), inside) | st.dictionaries(st.text(), inside),
    max_leaves=10,
)


@pytest.mark.slow
@settings(derandomize=True, database=None, deadline=None, max_examples=200)
@given(values)
def test_any_ordinary_value_survives_without_an_annotation(value):
    assert ANY.decode(*ANY.encode(value, 1 << 20)) == value


def describe(order: dict[int, Item], extra) -> str:
    return repr((order, extra))


def test_the_arguments_of_a_parallel_step_keep_their_types(postroom):
    arguments = {7: Item(number=1)}, {1: date(2026, 1, 2)}
    flow("shop")(lambda run: run.all(partial(describe, *arguments)))
    assert result_of(postroom, "shop") == [repr(arguments)]


def letters() -> set[str]:
    return set("qwertz")


def test_a_set_has_the_same_order_in_every_process(postroom):
    @flow("shop")
    def sell(run):
        return [*run.step(letters), *run.each(do, run.step(letters) | set())]

    assert result_of(postroom, "shop") == sorted("qwertz") * 2


@dataclass
class Parcel:
    number: int
    items: list[str]


def test_the_dataclass_of_a_child_is_also_a_dict(postroom):
    parcels, seen = Queue("parcels", int), []

    @flow(parcels)
    def pack(run, number) -> Parcel:
        return Parcel(number, ["book"])

    flow("shop")(lambda run: seen.append(run.step(parcels, 7)))
    result_of(postroom, "shop")
    for parcel in (seen[0], copy.deepcopy(seen[0])):
        assert (parcel.number, parcel["number"]) == (7, 7)
        assert json.dumps(parcel) == '{"number": 7, "items": ["book"]}'
        assert parcel == Parcel(7, ["book"])
        assert parcel == {"number": 7, "items": ["book"]}
        assert isinstance(parcel, Parcel)
        assert isinstance(parcel, dict)


def tracking_number(_) -> str:
    effects.append("asked")
    return None if broken else "parcel-7"


@pytest.mark.parametrize("parallel", [False, True])
def test_plain_json_that_does_not_fit_the_annotation_arrives_with_a_warning(postroom, parallel, caplog):
    @flow("shop")
    def sell(run):
        number = run.each(tracking_number, [0])[0] if parallel else run.step(tracking_number, 0)
        run.sleep(1)
        return number is None

    broken.add("carrier")
    event = sell.enqueue()
    postroom.drain()
    assert (sell.result(event), effects) == (True, ["asked"])
    assert "step 'tracking_number' is done, but the result does not fit the annotation str" in caplog.text


def test_payloads_and_notifications_may_contain_pydantic_models(postroom):
    @flow("shop")
    def sell(run, basket: list[Item | Gift]):
        if len(basket) == 1:
            run.restart([*basket, run.wait_for("more", type=Item)])
        return repr(basket)

    event = queue_json_publish("shop", [Gift(cardText="hello")])
    notify_flow("shop", event, "more", Item(number=2))
    postroom.drain()
    assert event_status("shop", event).result == repr([Gift(cardText="hello"), Item(number=2)])


@dataclass(frozen=True)
class Tagged:
    tags: frozenset[str]


def tagged() -> list[Tagged]:
    return [Tagged(frozenset("qwertz"))]


def test_sets_in_payloads_and_fields_have_the_same_order_too(postroom):
    @flow("shop")
    def sell(run, tags: set[str]):
        return [*tags, *run.step(tagged)[0].tags]

    assert result_of(postroom, "shop", set("qwertz")) == sorted("qwertz") * 2


class Post(pydantic.BaseModel):
    tags: set[str] | None = None


def posts() -> list[Post]:
    return [Post(), Post(tags=set("qwertz"))]


def test_a_set_in_one_of_several_models_has_the_same_order_too(postroom):
    flow("shop")(lambda run: list(run.step(posts)[1].tags))
    assert result_of(postroom, "shop") == sorted("qwertz")


class Refund(pydantic.BaseModel):
    number: int


def decide() -> Item | Refund:
    return Refund(number=1)


def test_a_member_of_a_union_keeps_its_class_although_another_one_fits(postroom):
    flow("shop")(lambda run: type(run.step(decide)).__name__)
    assert result_of(postroom, "shop") == "Refund"
