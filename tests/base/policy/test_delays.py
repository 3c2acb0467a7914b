import pytest

from postroom.base.policy.delays import is_old_pause, overdue_waits, usual_wait


@pytest.mark.parametrize(
    ("paused", "waiting", "oldest", "is_old"),
    [
        (60, 500, 900, False),
        (200, 5, 190, True),
        (200, 5, None, True),
        (900, 1, 10, False),
        (900, 0, None, False),
        (4000, 0, None, True),
        (None, 5, 200, True),
        (None, 5, None, False),
    ],
)
def test_a_pause_becomes_old_sooner_if_events_wait(
    paused: float | None, waiting: int, oldest: float | None, is_old: bool
) -> None:
    assert is_old_pause(paused, waiting, oldest) is is_old


def test_an_outage_does_not_change_the_usual_wait() -> None:
    assert usual_wait([2.0] * 9) is None
    assert usual_wait([2.0] * 46 + [3600.0] * 4) == 2.0


@pytest.mark.parametrize(
    ("ages", "usual", "overdue"),
    [
        ([130, 140, 150, 5], 2, 3),
        ([100] * 9, 2, 0),
        ([500] * 9, 60, 0),
        ([500, 600], 2, 0),
        ([4000], 2, 1),
    ],
)
def test_waits_are_overdue_if_they_last_far_longer_than_usual(ages: list[float], usual: float, overdue: int) -> None:
    assert len(overdue_waits(ages, usual)) == overdue
