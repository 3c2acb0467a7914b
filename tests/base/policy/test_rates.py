"""How rates are written."""

import pytest

from postroom.base.policy.rates import describe_rate, parse_rate


@pytest.mark.parametrize(
    ("text", "interval"), [("10/s", 0.1), ("100/m", 0.6), ("100/10s", 0.1), ("3/2h", 2400), ("1/0.5s", 0.5)]
)
def test_a_rate_has_a_unit_or_a_duration(text, interval):
    assert parse_rate(text).interval == pytest.approx(interval)


@pytest.mark.parametrize(
    "text", ["0/s", "5/0s", "5/10", "5/", "/s", "5/w", "5/10x", "5/-1s", "1.5/s", "5/366d", f"1/{'9' * 400}s", 5]
)
def test_anything_else_is_no_rate(text):
    assert parse_rate(text) is None


@pytest.mark.parametrize("text", ["10/s", "100/m", "1000/h", "5/d", "1/7s", "100/7m", "3/11h", "1/30d", "99991/7s"])
def test_a_rate_is_shown_as_it_can_be_typed(text):
    assert describe_rate(parse_rate(text).interval) == text


def test_a_rate_is_shown_in_the_shortest_unit_unless_its_period_is_known():
    assert describe_rate(0.001) == "1000/s"
    assert describe_rate(0.001, period=60) == "60000/m"
    assert describe_rate(0.001, period=10) == "10000/10s"
