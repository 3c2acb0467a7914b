import math
from collections import Counter
from collections.abc import Callable

import pytest

from postroom.base.policy.memory_leaks import INTERVAL, MemoryTrend

MB = 1_000_000


def growths(size: Callable[[float], float], seconds: int) -> list[float]:
    """Returns the growth in MB a minute after each sample."""
    trend, growth_rates = MemoryTrend(), []
    for now in range(0, seconds, int(INTERVAL)):
        trend.add(now, int(MB * (80 + size(now))))
        growth_rates.append(60 * trend.growth / MB)
    return growth_rates


def test_a_leak_is_found_within_three_minutes_and_ends_with_the_growth() -> None:
    growth_rates = growths(lambda now: min(max(0, now - 300), 180) / 2, 560)
    assert not any(growth_rates[:60])
    assert growth_rates[(300 + 175) // 5] == pytest.approx(30)
    assert growth_rates[-1] == 0


def test_a_slow_leak_is_found_beneath_garbage() -> None:
    assert growths(lambda now: now / 12 + now % 20, 1600)[-1] == pytest.approx(5, rel=0.1)


@pytest.mark.parametrize(
    "size",
    [
        pytest.param(lambda now: 500 * (now > 70), id="a model is loaded"),
        pytest.param(lambda now: 10 * min(now, 60), id="a minute of warm-up"),
        pytest.param(lambda now: 400 * (1 - math.exp(-now / 60)), id="a cache fills"),
        pytest.param(lambda now: 5 * (now % 50), id="garbage is collected"),
        pytest.param(lambda now: now / 100, id="hardly anything"),
    ],
)
def test_memory_that_does_not_keep_growing_is_not_a_leak(size: Callable[[float], float]) -> None:
    assert not any(growths(size, 1800))


def test_the_queue_whose_events_coincide_with_the_growth_is_suspected() -> None:
    trend = MemoryTrend()
    for number in range(600):
        leaks = number % 7 == 0
        trend.glimpse(leaks * MB, Counter(leaks=leaks, mails=5 + number % 3, pdfs=number % 2))
    assert trend.suspects() == ["leaks"]
