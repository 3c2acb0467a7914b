"""Dataclasses, classes of attrs, and other records."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import attrs

from soaks.apps.values.sample import Sample


@dataclass
class Person:
    name: str


@dataclass
class Employee(Person):
    salary: Decimal


@dataclass
class Guest:
    name: str


@dataclass
class Team:
    members: list[Person]


@dataclass
class Visit:
    page: str
    touched_at: datetime | None = None

    def __post_init__(self) -> None:
        self.touched_at = datetime.now(UTC)


@dataclass
class Labels:
    names: list[str]

    def __post_init__(self) -> None:
        self.names = list(set(self.names))


@dataclass
class Title:
    text: str
    slug: str = field(default="", init=False)

    def __post_init__(self) -> None:
        self.slug = self.text.lower()


@dataclass
class Charge:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


@dataclass
class Meeting:
    begins: datetime
    details: dict[str, Any]


class Stay(NamedTuple):
    day: date
    nights: int


@attrs.frozen
class Product:
    price: Decimal = attrs.field(converter=Decimal, validator=attrs.validators.gt(0))
    tags: frozenset[str] = attrs.field(factory=frozenset, converter=frozenset)


@attrs.frozen
class Book(Product):
    pages: int = 100


@attrs.define
class Basket:
    products: list[Product]
    coupon: str = attrs.field(default="none", converter=str.upper)


@attrs.define
class Login:
    user: str
    touched_at: datetime | None = None

    def __attrs_post_init__(self) -> None:
        self.touched_at = datetime.now(UTC)


@attrs.define
class Fee:
    cents: int

    def __attrs_post_init__(self) -> None:
        self.cents *= 100


def local_person() -> Person:
    @dataclass
    class Author(Person):
        books: int

    return Author("Ada", 2)


def renamed_title() -> Title:
    title = Title("Draft")
    title.text = "Final"
    return title


REPEATED_HOUR = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
SAMPLES = [
    Sample("dataclass_nested", Team, lambda: Team([Person("Ada")])),
    Sample("dataclass_subclass", Person, lambda: Employee("Ada", Decimal("1.50"))),
    Sample("dataclass_nested_subclass", Team, lambda: Team([Employee("Ada", Decimal("1.50"))])),
    Sample("dataclass_local_subclass", Person, local_person),
    Sample("dataclass_nested_local_subclass", Team, lambda: Team([local_person()])),
    Sample("dataclass_for_another", Person, lambda: Guest("Ada")),
    Sample("dataclass_for_another_or_none", Person | None, lambda: Guest("Ada")),
    Sample("dataclass_from_dict", Person, lambda: {"name": "Ada"}),
    Sample("dataclass_for_dict", dict, lambda: Person("Ada")),
    Sample("dataclass_fresh_timestamp", Visit, lambda: Visit("/")),
    Sample("dataclass_distinct_texts", Labels, lambda: Labels(list("background jobs"))),
    Sample("dataclass_derived_field", Title, lambda: Title("Draft")),
    Sample("dataclass_stale_derived_field", Title, renamed_title),
    Sample("dataclass_repeated_hour", Meeting, lambda: Meeting(REPEATED_HOUR, {})),
    Sample("dataclass_untyped_field", Meeting, lambda: Meeting(REPEATED_HOUR, {"fee": Decimal(2), "room": (1, 2)})),
    Sample("dataclass_compounding", Charge, lambda: Charge(5), is_misread=True),
    Sample("named_tuple", list[Stay], lambda: [Stay(date(2030, 1, 1), 2)]),
    Sample("counter", dict[str, int], lambda: Counter("hello")),
    Sample("default_dict", dict[int, list[Person]], lambda: defaultdict(list, {1: [Person("Ada")]})),
    Sample("attrs_converters", Product, lambda: Product("1.50", ["new", "red"])),
    Sample("attrs_nested", Basket, lambda: Basket([Product("1.50")], "spring")),
    Sample("attrs_subclass", Product, lambda: Book("1.50")),
    Sample("attrs_nested_subclass", Basket, lambda: Basket([Book("1.50")])),
    Sample("attrs_as_dict", dict[str, Any], lambda: attrs.asdict(Basket([Product("1.50")]))),
    Sample("attrs_fresh_timestamp", Login, lambda: Login("ada")),
    Sample("attrs_compounding", Fee, lambda: Fee(5), is_misread=True),
]
