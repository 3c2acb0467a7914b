"""The searches that run in C give the same verdicts as the walks in Python, for seeded random payloads."""

import math
import struct
from dataclasses import dataclass
from random import Random
from typing import Any

import msgspec
import pytest

from postroom.base.wire import codec
from postroom.base.wire.round_trip import comparison
from postroom.base.wire.round_trip.expected import ExpectedType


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
        except (TypeError, ValueError):  # JSON has no lone surrogates.
            continue

    def changes():
        found = [comparison.compare(*pair, ExpectedType(Record), finds_all_classes=True) for pair in pairs]
        return [[(change.kind, change.path) for change in each] for each in found]

    verdicts = changes()
    monkeypatch.setattr(comparison, "_is_same_plain_record", lambda sent, arriving: False)
    assert verdicts == changes()
    assert set(map(bool, verdicts)) == {True, False}
