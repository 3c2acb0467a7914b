"""Ordinary values survive encoding and decoding unchanged, and a result that does not can be repaired."""

import sys
from collections import OrderedDict
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from itertools import count
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest
from cryptography.fernet import Fernet
from django.db.models import TextChoices
from django.utils.datastructures import MultiValueDict
from django.utils.functional import lazystr
from django.utils.safestring import SafeString
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    Field,
    HttpUrl,
    PlainSerializer,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    model_validator,
)

from postroom import Queue, Secret, assign_queue, flow, job, notify_flow, queue_json_publish
from postroom.base.wire.codec import BadBody
from postroom.base.wire.problem_note import parse_problem
from postroom.base.wire.recorded_classes import recognize, value_type
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError, PostroomError, WrongPayload

pytestmark = pytest.mark.usefixtures("own_registry")

T = TypeVar("T")
Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


@pytest.fixture(autouse=True)
def key(monkeypatch):
    monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", Fernet.generate_key().decode())


class Size(TextChoices):
    SMALL = "z"
    TALL = "a"


class Point(NamedTuple):
    x: float


class Page(BaseModel, Generic[T]):  # noqa: UP046
    items: list[T]
    cursor: str = Field("", exclude=True)
    share: Annotated[float, PlainSerializer(lambda share: round(share, 1))] = 0.123


class Price(BaseModel):
    cents: Cents


@dataclass
class Payment:
    order: int


class Declined(Payment):
    pass


REPEATED_HOUR = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
ORDINARY = [
    (datetime | None, REPEATED_HOUR),
    (dict[datetime, int], {REPEATED_HOUR: 1}),
    (date, "2026-01-02"),
    (Decimal, Decimal("1.50")),
    (Decimal | None, 3),
    (float, 3),
    (str, Size.SMALL),
    (Size, "z"),
    (set[str], {Size.SMALL, Size.TALL}),
    (dict[str, int], OrderedDict({Size.SMALL: 1})),
    (str | None, SafeString("<b>")),
    (set[int], [8, 0, 8, 16]),
    (list[Path], (Path("a"), "b")),
    (Point, (1,)),
    (list[float], Point(1)),
    (Secret, Secret("green")),
    (SecretStr, "green"),
    (SecretStr, SecretStr("green")),
    (HttpUrl, "https://example.com"),
    (Any, {1: {REPEATED_HOUR}, "id": UUID(int=1)}),
    (Page[int], Page(items=[1], cursor="next")),
    (RootModel[set[str]], RootModel[set[str]](set("qwertz"))),
]
AS_INPUT = [(str | None, UUID(int=1)), (str, lazystr("text")), (Price, {"cents": 5}), (Cents, 5)]


def as_fields(annotation, value):
    model = create_model("Model", field=(annotation, ...))
    record = make_dataclass("Record", [("field", annotation)])
    return [(model, model(field=value))] + ([] if annotation is HttpUrl else [(record, record(value))])


@pytest.mark.parametrize(("annotation", "value"), ORDINARY + AS_INPUT)
def test_an_ordinary_value_is_accepted(postroom, annotation, value):
    forms = [(annotation, value)] + ([] if (annotation, value) in AS_INPUT else as_fields(annotation, value))
    for number, (declared, given) in enumerate(forms):

        def echo(argument, position: int):
            return forms[position][1]

        echo.__annotations__ |= {"argument": declared, "return": declared}
        echo = job(f"echo{number}", keep_results=60)(echo)
        assert echo.result(echo.enqueue(given, number)) is not None


def test_a_subclass_among_keywords_is_refused(postroom):
    @job
    def book_all(**payments: Payment): ...

    with pytest.raises(WrongPayload, match=r"Declined would be read as Payment at `\$.first`"):
        book_all.enqueue(first=Declined(1))


def test_encrypting_a_plain_secret_does_not_convert_its_neighbour_twice(postroom):
    @job
    def pay(amount: Cents, token: SecretStr): ...

    with pytest.raises(WrongPayload, match=r"amount` would change"):
        pay.enqueue(5, "green")


def test_a_subclass_arrives_from_a_partial_a_queue_and_a_job(postroom):
    def charge(order: int) -> Payment:
        return Declined(order)

    charges = Queue("charges", int)
    assign_queue(charges)(charge)

    @flow
    def sell(run):
        return [isinstance(result, Declined) for result in (run.step(partial(charge, 1)), *run.each(charges, [1]))]

    @job(keep_results=60)
    def retry() -> Payment:
        return Declined(1)

    assert sell.result(sell.enqueue()) == [True, True]
    assert retry.result(retry.enqueue()) == Declined(1)


def test_a_corrected_validator_reads_the_result_without_repeating_the_work(postroom):
    factor, calls, seen = 100, [], []

    class Total(BaseModel):
        cents: Annotated[int, AfterValidator(lambda amount: amount * factor)]

    def add_up() -> Total:
        calls.append(1)
        return Total(cents=5)

    @flow
    def sell(run):
        nonlocal factor
        try:
            seen.append(run.step(add_up).cents)
        except DeclarationError:
            seen.append("refused")
            factor = 1
        run.sleep(1)

    @job(keep_results=60)
    def quote() -> Total:
        return add_up()

    job_id = quote.enqueue()
    with pytest.raises(PostroomError, match="would change when it is read"):
        quote.result(job_id)
    sell.result(sell.enqueue())
    assert (seen, quote.result(job_id).cents, len(calls)) == (["refused", 500], 500, 2)


@pytest.mark.medium
def test_an_agents_history_with_an_image_is_an_argument_and_a_result(postroom):
    from pydantic_ai.messages import BinaryContent, ModelMessage, ModelRequest, UserPromptPart

    @job(keep_results=60)
    def chat(history: list[ModelMessage]) -> list[ModelMessage]:
        return history

    prompt = UserPromptPart(["What is this?", BinaryContent(b"image", media_type="image/png")])
    (message,) = chat.result(chat.enqueue([ModelRequest([prompt])]))
    assert message.parts[0].content[1].data == b"image"


def test_an_object_in_an_untyped_field_of_a_result_is_refused(postroom):
    class Parcel(BaseModel):
        weight: int

    class Shipment(BaseModel):
        details: dict[str, Any]

    @job(keep_results=60)
    def ship() -> Shipment:
        return Shipment(details={"parcel": Parcel(weight=3)})

    with pytest.raises(PostroomError, match=r"is done, but .* Parcel would be read as dict"):
        ship.result(ship.enqueue())


def test_an_object_in_an_extra_field_of_a_flat_model_is_refused(postroom):
    class Label(BaseModel, extra="allow"):
        text: str

    @job(keep_results=60)
    def print_label() -> Label:
        return Label(text="fragile", payment=Payment(1))

    with pytest.raises(PostroomError, match=r"is done, but .* Payment would be read as dict"):
        print_label.result(print_label.enqueue())


def declare_echo(annotation):
    def echo(value):
        return value

    echo.__annotations__ = {"value": annotation, "return": annotation}
    return job(keep_results=60)(echo)


def replay_step(annotation, value, deploy=lambda: None):
    """Returns what a flow gets for a step's result when it is replayed after ``deploy``."""
    results = []

    def give() -> annotation:
        return value

    @flow
    def outer(run):
        results.append(run.step(give))
        run.step(deploy)
        run.sleep(1)

    outer.result(outer.enqueue())
    return results[-1]


class NumpyLikeFloat(float):
    __hash__ = float.__hash__

    def __eq__(self, other):
        return int(float(self) == other)


def test_a_float_whose_comparison_is_not_a_bool_arrives_without_a_warning(postroom, caplog):
    echo = declare_echo(Point)
    assert echo.result(echo.enqueue(Point(NumpyLikeFloat(1.5)))) == Point(1.5)
    assert "arrives" not in caplog.text


ticks = count()
HARMLESS_VALIDATORS = {
    "shortens": (str, lambda text: text.replace("  ", " "), "a" + " " * 40),
    "rotates text": (str, lambda text: text[1:] + text[0], "abcde"),
    "rotates items": (list[int], lambda items: [*items[1:], items[0]], list(range(100))),
    "rounds": (float, lambda number: number * (1 + 1e-15), 0.3),
    "reads a clock": (int, lambda _: next(ticks), 0),
}
COMPOUNDING_VALIDATORS = {
    "divides": (float, lambda cents: cents / 100, 500),
    "escapes": (str, lambda text: text.replace("&", "&amp;"), "&"),
    "appends": (list[int], lambda items: [*items, 0], []),
    "then refuses": (Annotated[int, Field(le=1000)], lambda euros: euros * 100, 5),
}


@pytest.mark.parametrize("name", HARMLESS_VALIDATORS)
def test_a_harmless_validator_does_not_change_a_field_again(postroom, name):
    annotation, validator, value = HARMLESS_VALIDATORS[name]
    model = create_model("Model", field=(Annotated[annotation, AfterValidator(validator)], ...))
    echo = declare_echo(model)
    for _ in range(8):
        sent = model(field=value)
        assert echo.result(echo.enqueue(sent)) == sent


@pytest.mark.parametrize("name", COMPOUNDING_VALIDATORS)
def test_a_compounding_validator_is_refused_beside_a_timestamp(postroom, name):
    annotation, validator, value = COMPOUNDING_VALIDATORS[name]
    timestamp = Annotated[int, AfterValidator(lambda _: next(ticks))]
    model = create_model("Model", at=(timestamp, 0), field=(Annotated[annotation, AfterValidator(validator)], ...))
    with pytest.raises(WrongPayload, match=r"value\.field` would change"):
        declare_echo(model).enqueue(model(field=value))


class Approved(BaseModel):
    by: str


class Rejected(BaseModel):
    by: str


class Countersigned(Approved):
    pass


@pytest.mark.parametrize(
    ("annotation", "usual", "wrong"),
    [(Approved | Rejected, Countersigned(by="ada"), Rejected(by="ada")), (Price, Price(cents=0), Price(cents=5))],
)
def test_one_wrong_item_in_a_long_list_is_refused(postroom, annotation, usual, wrong):
    with pytest.raises(WrongPayload, match="would"):
        declare_echo(list[annotation]).enqueue([usual] * 333 + [wrong] + [usual] * 100)


def test_every_subclass_in_a_steps_long_list_is_recorded(postroom):
    payments = [Payment(1)] * 100 + [Declined(2)] * 100
    assert replay_step(list[Payment], payments) == payments


@pytest.mark.parametrize(("annotation", "due"), [(list[dict[str, date]], date(2030, 1, 1)), (Any, "2030-01-01")])
def test_the_check_of_rows_that_need_no_repair_makes_no_calls_for_each_row(postroom, annotation, due):
    echo = declare_echo(annotation)

    def count_calls(size):
        rows, calls = [{"due": due}] * size, count()
        sys.setprofile(lambda *_: next(calls))
        try:
            echo.enqueue(rows)
        finally:
            sys.setprofile(None)
        return next(calls)

    assert count_calls(100) + 1000 > count_calls(20_000)


def test_a_kept_subclass_is_not_an_error_in_the_status_or_the_log(postroom, caplog):
    @job(keep_results=60)
    def charge() -> Payment:
        return Declined(1)

    job_id = charge.enqueue()
    assert charge.result(job_id) == Declined(1)
    assert (charge.status(job_id).error, charge.status(job_id).result) == ("", {"order": 1})
    assert "is done, but" not in caplog.text


class Commented(Approved, Generic[T]):  # noqa: UP046
    comment: T


def test_a_generic_subclass_keeps_its_parameters(postroom, caplog):
    verdicts = [Commented[Rejected](by="ada", comment=Rejected(by="bob"))]
    assert replay_step(list[Approved], verdicts) == verdicts
    assert "WARNING" not in caplog.text


@pytest.mark.parametrize("annotation", [Rejected, Approved | Rejected])
def test_a_class_that_a_deploy_has_removed_is_not_read_as_another_one(postroom, annotation):
    class Vetoed(Rejected):
        pass

    def remove():
        Vetoed.__qualname__ = "Other"

    with pytest.raises(PostroomError, match="cannot be imported"):
        replay_step(annotation, Vetoed(by="ada"), remove)


@pytest.mark.medium
def test_the_date_of_a_sqlmodel_row_stays_a_date(postroom):
    import sqlmodel
    from sqlalchemy.orm import registry

    class InvoiceBase(sqlmodel.SQLModel, registry=registry()):
        due: date

    class Invoice(InvoiceBase, table=True):
        id: int = sqlmodel.Field(primary_key=True)

    invoice = Invoice(id=1, due=date(2030, 1, 1))
    assert replay_step(InvoiceBase, invoice).due == invoice.due
    echo = declare_echo(Invoice)
    assert echo.result(echo.enqueue(invoice)).due == invoice.due


class Completion(BaseModel):
    created: int
    finish_reason: Literal["stop"]

    @classmethod
    def model_construct(cls, _fields_set=None, **values):
        return super().model_construct(_fields_set, **dict.fromkeys(cls.model_fields) | values)


def test_an_sdks_unvalidated_reply_arrives_but_other_json_is_refused(postroom):
    replies = [Completion.model_construct(finish_reason="eos")]
    echo = declare_echo(list[Completion])
    assert echo.result(echo.enqueue(replies)) == replay_step(list[Completion], replies) == replies
    with pytest.raises(WrongPayload, match="Field required"):
        echo.enqueue([{"wrong": 1}])


def test_the_result_of_a_removed_class_can_be_read_as_json():
    class Vetoed(Rejected):
        pass

    stored = value_type(Rejected).store(Vetoed(by="ada"), sys.maxsize)
    Vetoed.__qualname__ = "Other"
    assert value_type(dict).decode(stored.body, stored.shape) == {"by": "ada"}


def test_a_forms_values_do_not_become_lists(postroom):
    form, echo = MultiValueDict({"name": ["ada"]}), declare_echo(dict)
    with pytest.raises(WrongPayload, match="str would be read as list"):
        echo.enqueue(form)
    assert echo.result(echo.enqueue(form.dict())) == {"name": "ada"}


def test_a_dict_that_its_union_reads_as_a_model_is_refused(postroom):
    with pytest.raises(WrongPayload, match="dict would be read as Approved"):
        declare_echo(Annotated[Approved | dict, Field(union_mode="left_to_right")]).enqueue({"by": "ada"})


def test_a_result_is_converted_to_the_class_that_its_function_declares(postroom):
    assert replay_step(Approved, Rejected(by="ada")) == Approved(by="ada")


def test_thousands_of_untyped_rows_keep_their_types(postroom):
    rows = [
        {"id": number, "at": REPEATED_HOUR, "price": Decimal(number) if number % 3 else None}
        for number in range(2000)
    ]
    echo = declare_echo(Any)
    assert repr(echo.result(echo.enqueue(rows))) == repr(rows)
    assert postroom.published(echo) == [{"value": rows}]


def test_a_validator_that_reads_a_coarse_clock_is_not_refused(postroom):
    model = create_model("Model", field=(Annotated[int, AfterValidator(lambda _: next(ticks) // 4)], ...))
    echo = declare_echo(model)
    assert len({echo.enqueue(model(field=0)) for _ in range(8)}) == 8


def test_thousands_of_times_keep_their_different_zones(postroom):
    times = [REPEATED_HOUR, REPEATED_HOUR.astimezone(ZoneInfo("Asia/Tokyo"))] * 1000
    echo = declare_echo(list[datetime])
    assert repr(echo.result(echo.enqueue(times))) == repr(times)


def test_a_queues_payload_keeps_its_annotated_types_and_the_rest_is_json(postroom):
    class Booking(BaseModel):
        start: datetime
        room: UUID | str
        extra: dict

    bookings, arrived = Queue("bookings", Booking), []
    assign_queue(bookings)(lambda booking: arrived.append(booking))
    queue_json_publish(bookings, Booking(start=REPEATED_HOUR, room=str(UUID(int=1)), extra={"fee": Decimal(2)}))
    postroom.drain()
    assert repr(arrived) == repr([Booking(start=REPEATED_HOUR, room=str(UUID(int=1)), extra={"fee": "2"})])


def test_a_renamed_argument_keeps_its_type_through_an_upgrade(postroom):
    @job("charge")
    def old(price, fee): ...

    job_id = old.enqueue(Decimal("1.50"), Decimal(2))
    current().registry.queues.clear()
    current().registry.assignments.clear()

    @job("charge", keep_results=60, version=2, upgrade=lambda old, _: {"amount": old["price"], "fee": old["fee"]})
    def new(amount, fee: str):
        return [amount, fee]

    assert new.result(job_id) == [Decimal("1.50"), "2"]


def test_a_result_that_0_7_has_refused_is_read_unless_it_would_be_wrong():
    other_class = "Row would be read as Approved at `$`: name its class in the annotation, and give the classes"
    other_content = "`$.x` would change when it is read, because validators and __post_init__ run again: make them"
    assert recognize(value_type(Approved), b'{"by":"ada"}', parse_problem(other_class)) == Approved(by="ada")
    assert recognize(value_type(Point), b"[1.5]", parse_problem(other_content)) == Point(1.5)
    with pytest.raises(BadBody):
        recognize(value_type(Approved | Rejected), b'{"by":"ada"}', parse_problem(other_class))
    with pytest.raises(BadBody):
        recognize(value_type(Price), b'{"cents":500}', parse_problem(other_content))


class Signature(TypedDict):
    by: str


class Basket(TypedDict, extra_items=Decimal):
    count: int


class Vault(TypedDict, extra_items=Secret):
    pass


@dataclass
class Stamp:
    by: str


class Seal(msgspec.Struct, tag=True, rename={"signed_by": "by"}):
    signed_by: str


@pytest.mark.parametrize("annotation", [Signature, Stamp, Seal, Approved])
def test_a_key_that_would_be_dropped_refuses_the_enqueue(postroom, annotation):
    rows = [{"by": "ada"}] * 333 + [{"by": "ada", "limit": 3}] + [{"by": "ada"}] * 100
    with pytest.raises(WrongPayload, match=r"the key 'limit' at `\$.value\[\*\]` would be dropped"):
        declare_echo(list[annotation]).enqueue(rows)
    with pytest.raises(WrongPayload, match=r"a key at `\$` would be dropped") as refusal:
        queue_json_publish(Queue("signatures", annotation), {"by": "ada", "ada@example.com": 3})
    assert "example.com" not in str(refusal.value)


def test_two_keys_that_would_become_one_are_refused(postroom):
    with pytest.raises(WrongPayload, match="would change"):
        declare_echo(dict[int, str]).enqueue({1: "one", "1": "another"})


class Customer(BaseModel):
    name: str = Field(validation_alias=AliasChoices("fullName", AliasPath("names", 0)))
    cursor: str = Field("", exclude=True)

    @computed_field
    def initial(self) -> str:
        return self.name[0]


class Renamed(Approved):
    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"by": data.get("by") or data["approver"]}


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Customer, {"fullName": "ada", "cursor": "next"}),
        (Customer, {"names": ["ada"]}),
        (Customer, {"name": "ada", "initial": "a"}),
        (Renamed, {"approver": "ada"}),
        (Seal, {"type": "Seal", "by": "ada"}),
        (RootModel[dict[str, int]], {"any": 1}),
        (create_model("Open", __config__={"extra": "allow"}), {"any": 1}),
    ],
)
def test_a_key_that_a_class_reads_is_not_refused(postroom, annotation, value):
    echo = declare_echo(annotation)
    assert isinstance(echo.result(echo.enqueue(value)), annotation)


def test_a_result_keeps_the_keys_of_a_dict_unless_its_function_declares_a_class(postroom):
    reply = {"by": "ada", "limit": Decimal(3)}
    assert replay_step(tuple[Signature, Stamp], (reply, reply)) == (reply, Stamp("ada"))


def test_extra_items_are_validated_and_arrive_from_another_program(postroom):
    baskets = Queue("baskets", Basket)
    assert baskets.codec.decode(b'{"count":1,"tea":1.10}') == {"count": 1, "tea": Decimal("1.10")}
    with pytest.raises(WrongPayload, match="does not match its extra_items"):
        queue_json_publish(baskets, {"count": 1, "tea": "green"})


def test_an_extra_item_that_is_a_secret_is_encrypted(postroom):
    vaults = Queue("vaults", Vault)
    body = vaults.encode({"tea": "green"})
    assert b"green" not in body
    assert vaults.codec.decode(body)["tea"].get_secret_value() == "green"


def test_a_tuple_arrives_from_a_partial_and_a_notification_but_not_in_a_queues_payload(postroom):
    pairs, arrived = [(7, "news")], []
    assign_queue("pairs")(lambda payload: arrived.append(payload))

    def opted_out(topic: str) -> list[tuple[int, str]]:
        return pairs

    @flow
    def campaign(run):
        return [run.step(partial(opted_out, "news")), run.wait_for("more", timeout=60)]

    flow_id = campaign.enqueue()
    notify_flow(campaign, flow_id, "more", pairs)
    queue_json_publish("pairs", pairs)
    assert campaign.result(flow_id) == [pairs, pairs]
    assert arrived == [[[7, "news"]]]


def test_a_tuple_that_0_11_has_stored_stays_a_list():
    shape = '{"list":{"0":{"list":{"1":"Decimal"}}},"types":{".0":{".1":"Decimal"}}}'
    assert value_type(Any).decode(b'[[7,"1.5"]]', shape) == [[7, Decimal("1.5")]]
