import heapq
import math

import pytest

from postroom.core.consumer.task_rates import TaskRates


@pytest.mark.parametrize("rounded", [float, math.ceil], ids=["exact", "as RabbitMQ rounds"])
@pytest.mark.parametrize("interval", [0.1, 60.0])
def test_a_backlog_starts_at_the_rate_and_few_events_are_postponed_twice(interval: float, rounded) -> None:
    rates, arrivals, starts, postponed = TaskRates(), [(0.0, False)] * 100, [], 0
    while arrivals:
        now, was_postponed = heapq.heappop(arrivals)
        if delay := rates.delay("mail", interval, was_postponed, now):
            heapq.heappush(arrivals, (now + rounded(delay), True))
            postponed += 1
        else:
            starts.append(now)
    assert all(number * interval - 1e-6 <= start <= number * interval + 3 for number, start in enumerate(starts))
    assert postponed < 120
    assert rates.delay("other", interval, False, 0.0) == 0


def test_events_that_return_together_after_an_outage_keep_the_rate() -> None:
    rates = TaskRates()
    assert [rates.delay("mail", 10, True, 500.0) for _ in range(3)] == [0, 10, 20]
