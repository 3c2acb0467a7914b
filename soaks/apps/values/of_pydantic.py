"""Models of pydantic, with its types, validators and unions."""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, Self, TypeVar
from uuid import UUID

import pydantic
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer
from pydantic.alias_generators import to_camel

from soaks.apps.values.sample import Sample

Item = TypeVar("Item")


class User(BaseModel):
    name: str


class Admin(User):
    level: int = 1


class Page(BaseModel, Generic[Item]):  # noqa: UP046
    items: list[Item]


class Approved(BaseModel):
    order: int


class Declined(BaseModel):
    order: int


class Card(BaseModel):
    kind: Literal["card"] = "card"


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class Mailing(BaseModel, str_strip_whitespace=True):
    subject: str = ""
    language: Annotated[str, AfterValidator(str.upper)] = "en"


class Draft(BaseModel):
    touched_at: datetime | None = None

    @pydantic.model_validator(mode="after")
    def touch(self) -> Self:
        self.touched_at = datetime.now(UTC)
        return self


class Profile(BaseModel, alias_generator=to_camel, extra="allow"):
    first_name: str


class Square(BaseModel):
    side: int

    @pydantic.computed_field
    def area(self) -> int:
        return self.side**2


class Colour(Enum):
    RED = "red"


class Paint(BaseModel, use_enum_values=True):
    colour: Colour = Colour.RED


class Days(pydantic.RootModel[list[date]]):
    pass


@pydantic.dataclasses.dataclass
class Invoice:
    total: Decimal


def in_model(name: str, annotation: Any, value: Any, *, is_misread: bool = False) -> Sample:
    """Returns the sample of a model with one field. Its class can be imported, like one that a user has written."""
    model = globals()[name] = pydantic.create_model(name, __module__=__name__, field=(annotation, ...))
    return Sample(name, model, lambda: model(field=value), is_misread=is_misread)


def edited_mailing() -> Mailing:
    mailing = Mailing(language="fr")
    mailing.subject = "Hello\n"
    return mailing


DISTINCT = AfterValidator(lambda items: list(set(items)))
Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]
Prefixed = Annotated[str, AfterValidator(lambda subject: f"Re: {subject}")]
Rounded = Annotated[float, PlainSerializer(lambda number: round(number, 2))]
SAMPLES = [
    Sample("pydantic_plain", User, lambda: User(name="Ada")),
    Sample("pydantic_from_dict", User, lambda: {"name": "Ada"}),
    Sample("pydantic_for_any", Any, lambda: User(name="Ada")),
    Sample("pydantic_subclass", User, lambda: Admin(name="Ada")),
    Sample("pydantic_subclass_in_list", list[User], lambda: [User(name="Bo"), Admin(name="Ada")]),
    Sample("pydantic_subclass_in_dict", dict[int, User], lambda: {1: Admin(name="Ada")}),
    Sample("pydantic_created_subclass", User, lambda: pydantic.create_model("Member", __base__=User)(name="Ada")),
    Sample("pydantic_base_for_subclass", Admin, lambda: User(name="Ada")),
    Sample("pydantic_generic", Page[User], lambda: Page[User](items=[User(name="Ada")])),
    Sample("pydantic_generic_for_bare", Page, lambda: Page[User](items=[User(name="Ada")])),
    Sample("pydantic_bare_for_generic", Page[User], lambda: Page(items=[User(name="Ada")])),
    Sample("pydantic_unvalidated_default", Mailing, Mailing),
    Sample("pydantic_assigned_text", Mailing, edited_mailing),
    Sample("pydantic_constructed", Admin, lambda: Admin.model_construct(name="Ada", level="2")),
    Sample("pydantic_fresh_timestamp", Draft, Draft),
    Sample("pydantic_aliases", Profile, lambda: Profile(firstName="Ada")),
    Sample("pydantic_extra_fields", Profile, lambda: Profile(firstName="Ada", born=date(1815, 12, 10))),
    Sample("pydantic_computed_field", Square, lambda: Square(side=2)),
    Sample("pydantic_enum_values", Paint, Paint),
    Sample("pydantic_root_model", Days, lambda: Days(["2030-01-01"])),
    Sample("pydantic_dataclass", Invoice, lambda: Invoice("1.50")),
    Sample("pydantic_tagged_union", Card | Cash, Cash),
    Sample("pydantic_dict_or_model", dict | User, lambda: User(name="Ada")),
    Sample("pydantic_approved_order", Approved | Declined, lambda: Approved(order=1)),
    Sample("pydantic_declined_order", Approved | Declined, lambda: Declined(order=1), is_misread=True),
    Sample("pydantic_declined_in_list", list[Approved | Declined], lambda: [Declined(order=1)], is_misread=True),
    in_model("field_declined_order", Approved | Declined, Declined(order=1), is_misread=True),
    in_model("field_compounding_number", Cents, 5, is_misread=True),
    in_model("field_compounding_text", Prefixed, "Hello", is_misread=True),
    # These numbers collide in a set, so each validation changes their order.
    in_model("field_distinct_numbers", Annotated[list[int], DISTINCT], [7, 15, 23]),
    in_model("field_distinct_texts", Annotated[list[str], DISTINCT], list("background jobs")),
    in_model("field_text_or_path", str | Path, Path("reports/1.pdf")),
    in_model("field_path_or_text", Path | str, "reports/1.pdf"),
    in_model("field_uuid_or_text", UUID | str, UUID(int=1)),
    in_model("field_text_like_uuid", UUID | str, str(UUID(int=1))),
    in_model("field_date_or_text", date | str, date(2030, 1, 1)),
    in_model("field_datetime_or_date", datetime | date, date(2030, 1, 1)),
    in_model("field_float_or_decimal", float | Decimal, Decimal("1.50")),
    in_model("field_list_or_set", list[int] | set[int], {1, 2}),
    in_model("field_dict_or_model", dict | User, User(name="Ada")),
    in_model("field_model_or_dict", User | dict, {"name": "Ada"}),
    in_model("field_discriminator", Annotated[Card | Cash, Field(discriminator="kind")], Cash()),
    in_model("field_subclass", User, Admin(name="Ada")),
    in_model("field_serialized_as_any", pydantic.SerializeAsAny[User], Admin(name="Ada")),
    in_model("field_any", Any, {"user": User(name="Ada"), "day": date(2030, 1, 1)}),
    in_model("field_url", pydantic.HttpUrl, "https://example.com"),
    in_model("field_address", pydantic.IPvAnyAddress, "127.0.0.1"),
    in_model("field_secret", pydantic.SecretStr, "password"),
    in_model("field_base64", pydantic.Base64Bytes, b"aGVsbG8="),
    in_model("field_json", pydantic.Json[list[int]], "[1]"),
    in_model("field_duration", timedelta, 90.5),
    in_model("field_rounded", Rounded, 1 / 3),
    in_model("field_nan_or_none", float | None, float("nan")),
]
