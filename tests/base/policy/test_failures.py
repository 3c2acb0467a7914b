"""Tests when a worker is reported as failing on every event."""

import pytest

from postroom.base.policy.failures import (
    FailureTracker,
    are_few_bad_events,
    endless_retries,
    find_constant_failures,
    needs_newer_code,
)


def _of(now: float, *consumers: FailureTracker) -> list[tuple[str, int]]:
    return [(each.event, each.attempts) for each in find_constant_failures([its.report(now) for its in consumers])]


def test_three_different_failed_events_implicate_the_handler() -> None:
    consumer = FailureTracker()
    consumer.consumed(10.0)
    for now, event in enumerate("abab", 11):
        consumer.failed(now, event, "ValueError")
    assert _of(20.0, consumer) == []
    consumer.failed(15.0, "c", "KeyError")
    assert _of(20.0, consumer) == [("c", 1), ("b", 2), ("a", 2)]
    consumer.consumed(21.0)
    assert _of(22.0, consumer) == []


def test_one_bad_event_does_not_implicate_a_working_handler() -> None:
    consumer = FailureTracker()
    consumer.consumed(0.0)
    for now in range(1, 100):
        consumer.failed(now, "bad", "ValueError")
    assert _of(100.0, consumer) == []


def test_three_attempts_implicate_a_handler_that_never_succeeded() -> None:
    consumer = FailureTracker()
    consumer.failed(1.0, "a", "ValueError")
    consumer.failed(2.0, "a", "ValueError")
    assert _of(3.0, consumer) == []
    consumer.failed(3.0, "a", "ValueError")
    assert _of(4.0, consumer) == [("a", 3)]


def test_several_consumers_are_judged_together() -> None:
    one, other = FailureTracker(), FailureTracker()
    for now, event in enumerate("abc", 10):
        (one if event == "b" else other).failed(now, event, "ValueError")
    assert _of(20.0, one) == []
    assert _of(20.0, one, other) == [("c", 1), ("b", 1), ("a", 1)]
    one.consumed(13.0)  # on a machine with the right code
    assert _of(20.0, one, other) == []


@pytest.mark.parametrize(
    ("successes", "failures", "are_few"),
    [
        (297, 3, True),
        (1995, 5, True),
        (10, 3, False),
        (300, 60, False),
        (5000, 99, True),
        (5000, 100, False),
        (19_880, 120, True),
        (19_700, 300, False),
        (1_000_000, 1000, False),
    ],
)
def test_failures_after_a_batch_are_few_by_their_share(successes: int, failures: int, are_few: bool) -> None:
    consumer = FailureTracker()
    consumer.consumed(100.0, successes)
    for event in range(failures):
        consumer.failed(5000.0, str(event), "ValueError", lasted=4950.0)
    assert are_few_bad_events([consumer.report(5001.0)]) is are_few


def test_the_retries_of_bad_events_hide_no_outage() -> None:
    consumer = FailureTracker()
    consumer.consumed(100.0, 1000)
    for event in "abc":
        consumer.failed(200.0, event, "ConnectionError")
    for event in "xyz":
        consumer.failed(201.0, event, "ValueError", lasted=150.0)
    assert not are_few_bad_events([consumer.report(202.0)])


def test_a_retried_event_is_gone_after_an_hour() -> None:
    consumer = FailureTracker()
    for event in "abc":
        consumer.failed(0.0, event, "ValueError", fate="retried")
    assert _of(3599.0, consumer)
    assert _of(3601.0, consumer) == []


def test_events_that_need_newer_code_come_back_or_have_found_it() -> None:
    new, old = FailureTracker(), FailureTracker()
    assert not needs_newer_code([old.report(0.0)])
    old.newer(0.0)
    assert needs_newer_code([new.report(599.0), old.report(599.0)])
    assert not needs_newer_code([new.report(601.0), old.report(601.0)])


def _retrying(events, every, seconds):
    consumer = FailureTracker()
    for now in range(0, seconds + 1, every):
        for event in range(events):
            consumer.retried(now, str(event), "summarize", "the API answers 429", every)
    return consumer


@pytest.mark.parametrize(
    ("events", "every", "seconds", "is_problem"),
    [(10, 1, 30, False), (10, 1, 60, True), (4, 60, 360, True), (1, 5, 1800, False), (1, 60, 3600, True)],
)
def test_retries_are_a_problem_only_if_they_are_many_and_lasting(events, every, seconds, is_problem):
    assert bool(endless_retries([_retrying(events, every, seconds).report(seconds)])) is is_problem


def test_retries_end_with_a_success_of_their_own_job_or_when_the_events_are_gone():
    consumer = _retrying(10, 1, 60)
    consumer.end_retries(["another"])
    assert [retries.name for retries in endless_retries([consumer.report(61)])] == ["summarize"]
    assert endless_retries([consumer.report(600)]) == []
    consumer.end_retries(["summarize"])
    assert endless_retries([consumer.report(61)]) == []
