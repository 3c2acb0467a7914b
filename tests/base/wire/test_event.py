"""An event's metadata, and ids."""

import time
from decimal import Decimal

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress, event_of
from postroom.base.wire.message import Message, new_id, time_in_id
from postroom.core.runtime.attempt import current_event, current_events


def test_an_event_has_the_publishers_headers_alone() -> None:
    event = event_of(
        "q", Message("id", b"{}", {"tenant": "ada", h.ATTEMPTS: 2, h.FIRST_FAILED: 5.0}, time.time() - 9)
    )
    assert (event.id, event.queue, event.attempt, event.first_failed) == ("id", "q", 3, 5.0)
    assert event.headers == {"tenant": "ada"}
    assert 9 <= event.age < 10


def test_there_is_no_current_event_outside_a_handler() -> None:
    assert current_events() == ()
    with pytest.raises(LookupError):
        current_event()


def test_progress_outside_a_consumer_does_nothing_but_requires_a_number() -> None:
    event = event_of("q", Message("id", b"{}", {}, 0))
    event.progress()
    event.progress(Decimal(3), 10)
    with pytest.raises(ValueError, match="'many'"):
        event.progress("many")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("done", "total", "fraction"),
    [(3, 10, 0.3), (0, 0, None), (3, None, None), (None, 5, None), (12, 10, 1), (-1, 10, 0), (1, float("nan"), None)],
)
def test_the_fraction_of_progress_is_between_zero_and_one_or_unknown(
    done: float | None, total: float | None, fraction: float | None
) -> None:
    assert Progress(done, total).fraction == fraction


@pytest.mark.parametrize("value", ["x", True, None, [], float("nan"), float("inf"), 10**400])
def test_an_invalid_numeric_header_counts_as_absent(value: object) -> None:
    assert h.moment({"x": value}, "x") is None  # type: ignore[dict-item]
    assert h.number({"x": value}, "x", 5) == 5  # type: ignore[dict-item]


def test_ids_sort_by_time_and_differ() -> None:
    first = new_id()
    time.sleep(0.002)
    assert first < new_id()
    assert len({new_id() for _ in range(1000)}) == 1000
    assert len(first) == 26


def test_an_id_says_when_it_was_made() -> None:
    timestamp = time_in_id(new_id())
    assert timestamp is not None
    assert abs(time.time() - timestamp) < 60
    assert [time_in_id(custom_id) for custom_id in ("", "order-7", "O" * 26)] == [None] * 3
