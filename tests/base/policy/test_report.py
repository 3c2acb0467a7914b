"""Tests how the reports of several consumers are combined."""

import pytest

from postroom.base.policy.report import ConsumerReport, KeyShare, LimitReport, backlog, pooled_capacity, time_to_clear
from tests.base.policy.sample_reports import NEW_CONSUMER, make_report, make_running


@pytest.mark.parametrize(
    ("ready", "reports", "seconds"),
    [
        (0, [], 0.0),
        (10, [make_report(**NEW_CONSUMER)], None),
        (10, [], None),
        (10, [make_report(mean=2.0)], 20.0),
        (10, [make_report(mean=2.0)] * 4, 5.0),
    ],
)
def test_the_drain_time_follows_from_backlog_and_capacity(
    ready: int, reports: list[ConsumerReport], seconds: float | None
) -> None:
    assert time_to_clear(ready, reports) == seconds


@pytest.mark.parametrize(
    ("limited", "seconds"),
    [
        pytest.param(LimitReport(0, 0.6, 990, None), 600.0, id="100 a minute"),
        pytest.param(LimitReport(1, 0.0, 0, None), 1.0, id="one at a time, on all consumers"),
        pytest.param(LimitReport(1, 0.0, 990, 800), 80.0, id="one at a time of a customer with 800"),
        pytest.param(LimitReport(0, 1.0, 990, 300), 300.0, id="one a second of each customer"),
    ],
)
def test_limits_decide_how_long_a_queue_takes(limited: LimitReport, seconds: float) -> None:
    """Two consumers with one slot each. Events take 0.1 s."""
    assert time_to_clear(10, [make_report(limited=limited), make_report(**NEW_CONSUMER)]) == seconds


def test_the_throughputs_of_unequal_consumers_add_up() -> None:
    quick, slow, new = make_report(mean=0.1), make_report(mean=1.0), make_report(**NEW_CONSUMER)
    mean, slots = pooled_capacity([quick, slow])
    assert mean is not None
    assert slots / mean == pytest.approx(11)  # events a second
    mean, slots = pooled_capacity([quick, new])
    assert (mean, slots) == (0.1, 2)
    assert pooled_capacity([new]) == (None, 1)
    assert backlog(5, [make_report(in_hand=3), make_report(in_hand=0)]) == 7


def test_the_events_of_one_ordering_key_cannot_use_several_slots() -> None:
    ordered = {"slots": 4, "busiest": KeyShare("acme", 1, 1)}
    assert time_to_clear(400, [make_report(rate=40.0, **ordered)]) == pytest.approx(10)
    assert time_to_clear(
        400, [make_report(rate=0.0, running=[make_running(0.1, None)] * 4, **ordered)]
    ) == pytest.approx(10)
    assert time_to_clear(
        400, [make_report(rate=10.0, running=[make_running(0.1, None)], **ordered)]
    ) == pytest.approx(40)
