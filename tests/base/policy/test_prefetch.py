"""Tests how many events a consumer prefetches, and how many it sends to an executor in advance."""

import pytest

from postroom.base.policy.prefetch import ThroughputTally, ahead_count, prefetch_count, update_mean


@pytest.mark.parametrize(
    ("mean", "slots", "expected"),
    [
        (None, 1, 1),  # they may be slow, and another consumer idle
        (None, 8, 8),
        (60.0, 1, 1),
        (60.0, 4, 4),
        (1.0, 1, 1),
        (0.1, 1, 10),
        (0.1, 4, 40),
        (0.001, 1, 500),
        (0.0, 1, 500),
        (0.05, 64, 500),
        (0.05, 256, 1024),  # 500 would not keep so many slots busy
        (1.0, 600, 600),
    ],
)
def test_about_one_second_of_work_is_held(mean: float | None, slots: int, expected: int) -> None:
    assert prefetch_count(mean, slots) == expected


@pytest.mark.parametrize(
    ("mean", "most"), [(None, 0), (60.0, 0), (0.051, 0), (0.05, 1), (0.001, 50), (0.0002, 250), (0.0, 500)]
)
def test_fifty_milliseconds_are_handed_ahead(mean: float | None, most: int) -> None:
    assert ahead_count(mean) == most


def test_each_slot_gets_work_ahead_unless_events_are_long() -> None:
    assert (ahead_count(0.1, 50), ahead_count(1.0, 50)) == (25, 0)


def test_one_slow_event_stops_hoarding_and_many_fast_ones_begin_it_again() -> None:
    mean = update_mean(None, 0.1, 100)
    assert mean == pytest.approx(0.001)
    assert prefetch_count(mean, 1) == 500
    mean = update_mean(mean, 60.0, 1)
    assert prefetch_count(mean, 1) == 1
    for _ in range(20):
        mean = update_mean(mean, 0.1, 100)
    assert prefetch_count(mean, 1) == 500


def test_a_tally_forgets_old_throughput_and_run_times() -> None:
    tally = ThroughputTally(0.0)
    assert (tally.rate(100.0), tally.mean) == (0.0, None)
    for second in range(1, 601):
        tally.add(float(second), 2.0, 10)
    assert tally.rate(600.0) == pytest.approx(10, rel=0.05)
    assert tally.mean == pytest.approx(0.2)
    assert tally.rate(615.0) == pytest.approx(5, rel=0.05)
    for second in range(601, 1201):
        tally.add(float(second), 4.0, 10)
    assert tally.mean == pytest.approx(0.4, rel=0.01)
    assert (tally.done, tally.latest) == (12000, 1200.0)
    tally.add(1e9, 0.5, 1)  # after years of nothing
    assert tally.mean == pytest.approx(0.5)


def test_a_tally_knows_the_rate_from_its_first_minute_on() -> None:
    tally = ThroughputTally(0.0)
    for second in range(1, 11):
        tally.add(float(second), 1.0, 10)
    assert tally.rate(10.0) == pytest.approx(10, rel=0.1)
