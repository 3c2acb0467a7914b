"""The searches that run in C give the same verdicts as the walks in Python, for seeded random payloads."""

import math
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import StrEnum
from random import Random
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from postroom.base.wire import codec
from postroom.base.wire.round_trip import comparison
from postroom.base.wire.round_trip.expected import ExpectedType
from postroom.base.wire.round_trip.fingerprint import outline
from postroom.base.wire.round_trip.restoring import note_types
from postroom.errors import WrongPayload


class Float(float):
    pass


class Text(str):
    __slots__ = ()


@dataclass
class Record:
    value: Any
    _hidden: Any = None


class Sparse(msgspec.Struct, omit_defaults=True):
    value: Any = math.nan


LIKE_NAN = b"\xcb\x7f\xf8"
SCALARS = [None, True, 1, 1.0, 0.0, -0.0, 1.7e308, 2**70, 0xCB7FF8, "a", "\ud800", LIKE_NAN, Text("a"), Float(1)]
NOT_FINITE = [math.nan, -math.nan, math.inf, -math.inf, Float("nan"), *struct.unpack(">d", b"\xff" * 8), Sparse()]
CONTAINERS = [
    list,
    list,
    tuple,
    lambda items: dict(zip("abc", items, strict=False)),
    lambda items: dict(enumerate(items)),
    lambda items: {item for item in items if isinstance(item, float | str)},
    lambda items: Record(items[1:], items[:1]),
    Sparse,
]


def random_value(random, depth=3):
    if random.random() < 0.04:
        return random.choice(NOT_FINITE)
    if depth == 0 or random.random() < 0.3:
        return random.choice(SCALARS)
    return random.choice(CONTAINERS)([random_value(random, depth - 1) for _ in range(random.randrange(4))])


@pytest.fixture(params=range(3))
def values(request):
    random = Random(request.param)
    return [random_value(random) for _ in range(2000)]


def test_the_search_for_nan_agrees_with_the_walk(values, monkeypatch):
    verdicts = [codec.has_nan(value) for value in values]
    monkeypatch.setattr(codec, "_is_surely_finite", lambda collection: False)
    assert verdicts == [codec.has_nan(value) for value in values]
    assert set(verdicts) == {True, False}


def test_the_comparison_of_plain_records_agrees_with_the_walk(values, monkeypatch):
    pairs = []
    for value in values:
        try:
            pairs.append((Record(value), codec.codec_of_class(Record).round_trip(Record(value))[1]))
        except TypeError, ValueError:  # JSON has no lone surrogates.
            continue

    def changes():
        found = [comparison.compare(*pair, ExpectedType(Record), finds_all_classes=True) for pair in pairs]
        return [[(change.kind, change.path) for change in each] for each in found]

    verdicts = changes()
    monkeypatch.setattr(comparison, "_is_same_plain_record", lambda sent, arriving: False)
    assert verdicts == changes()
    assert set(map(bool, verdicts)) == {True, False}


class Color(StrEnum):
    RED = "red"


NOON = datetime(2026, 7, 1, 12, tzinfo=UTC)
CELLS = [
    *[None, True, 1, 1.0, "a", "2026-07-01", math.nan, b"a", Text("a"), Color.RED, (1, 2), {1}, {1: "a"}, [], {}],
    *[NOON.date(), Decimal("1.50"), UUID(int=1), timedelta(days=1), [NOON.date()] * 6, {"day": NOON.date()}],
    *[NOON, NOON.astimezone(ZoneInfo("Europe/Berlin")), NOON.astimezone(timezone(timedelta(seconds=90)))],
    Record(1),
]


def random_table(random):
    """Returns rows whose columns mostly have one class, and which mostly have the same keys."""
    usual = {f"column{number}": random.choice(CELLS) for number in range(random.choice([1, 2, 6]))}
    rows = [dict(usual) for _ in range(random.choice([1, 3, 50]))]
    if random.random() < 0.6:
        random.choice(rows)[random.choice([*usual, "other", Color.RED])] = random.choice(CELLS)
    return rows


@pytest.mark.parametrize("annotation", [Any, list[dict[str, Any]], list[Record]])
def test_a_note_is_complete_only_if_it_restores_the_value(annotation):
    random = Random(0)
    table_codec = codec.Codec(annotation)
    verdicts = set()
    for _ in range(400):
        sent = random_table(random)
        if annotation == list[Record]:
            sent = list(map(Record, sent))
        body, arriving = table_codec.round_trip(sent)
        note, is_complete = note_types(sent, arriving, ExpectedType(annotation), is_call=True)
        verdicts.add(is_complete)
        if is_complete:
            restored = table_codec.restore(arriving, body, note)
            assert restored == sent
            assert outline(restored).replace("Color", "") == outline(sent).replace("Color", "")
    assert verdicts == {True, False}


def test_rows_are_not_restored_in_order_to_be_checked(monkeypatch):
    monkeypatch.delattr(codec, "restore_types")
    rows = [{"a": 1, "b": "text", "c": None, "d": 0.5, "day": date(2026, 1, 1)} for _ in range(100)]
    rows[7]["day"] = None
    _, note = codec.Codec(list[dict[str, Any]]).encode_noted("rows", rows, is_call=True)
    assert note == {"*": {".day": "date"}}


@pytest.mark.parametrize("odd_cell", [math.nan, Record(1)])
def test_one_odd_cell_among_many_rows_is_refused(odd_cell):
    rows: list[dict[str, Any]] = [{"day": date(2026, 1, 1), "price": 0.5} for _ in range(100)]
    rows[77]["price"] = odd_cell
    with pytest.raises(WrongPayload):
        codec.Codec(list[dict[str, Any]]).encode_noted("rows", rows, is_call=True)


def test_each_model_of_a_list_is_validated_once():
    validated = []

    class Line(pydantic.BaseModel):
        count: int

        def model_post_init(self, context):
            validated.append(self.count)

    lines = [Line(count=count) for count in range(3)]
    validated.clear()
    codec.Codec(list[Line]).encode("lines", lines)
    assert validated == [0, 1, 2]


def test_an_iterator_in_a_model_keeps_its_items():
    class Line(pydantic.BaseModel):
        counts: Iterable[int]

    live_codec = codec.Codec(list[Line], is_read_back=False)
    assert live_codec.encode("lines", [Line(counts=[1, 2])]) == b'[{"counts":[1,2]}]'
