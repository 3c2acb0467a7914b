"""Ordinary values pass the check of faithfulness, and a result that fails it can be repaired."""

from collections import OrderedDict
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Generic, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from cryptography.fernet import Fernet
from django.db.models import TextChoices
from django.utils.functional import lazystr
from django.utils.safestring import SafeString
from pydantic import AfterValidator, BaseModel, Field, HttpUrl, PlainSerializer, RootModel, SecretStr, create_model

from postroom import Queue, Secret, assign_queue, flow, job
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


class Page(BaseModel, Generic[T]):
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


def test_a_subclass_among_keywords_warns_once(postroom, caplog):
    @job(keep_results=60)
    def book_all(**payments: Payment):
        return type(payments["first"]).__name__

    assert [book_all.result(book_all.enqueue(first=Declined(1))) for _ in range(2)] == ["Payment"] * 2
    assert caplog.text.count("has a Declined, which arrives as a Payment") == 1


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


def test_an_object_in_an_untyped_field_of_a_result_is_warned_of(postroom, caplog):
    class Parcel(BaseModel):
        weight: int

    class Shipment(BaseModel):
        details: dict[str, Any]

    @job(keep_results=60)
    def ship() -> Shipment:
        return Shipment(details={"parcel": Parcel(weight=3)})

    assert ship.result(ship.enqueue()).details == {"parcel": {"weight": 3}}
    assert "has a Parcel, which arrives as a dict" in caplog.text
