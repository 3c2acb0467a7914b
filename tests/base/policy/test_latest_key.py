"""One key's failures are told from those of the whole queue."""

import random

from msgspec import structs

from postroom.base.policy.checks import CheckState, CheckThresholds, Level, QueueObservation, judge
from postroom.base.policy.culprits import LATELY, find_failing_key
from postroom.base.policy.failures import FailureReport, FailureTracker
from postroom.base.problem import Problem
from postroom.operate.health.check_texts import with_failing_key


def report_of_failures(key: str, *, other_key: str = "ada", now: float = 10.0) -> FailureReport:
    tracker = FailureTracker()
    tracker.consumed(0.0, keys=[other_key])
    for number in range(3):
        tracker.failed(now - 1, f"event{number}", "ConnectionError", key=key)
    return tracker.report(now)


def test_the_reports_of_several_consumers_tell_what_all_attempts_do() -> None:
    found = 0
    for seed in range(200):
        generator = random.Random(seed)
        trackers = [FailureTracker() for _ in range(3)]
        failed_keys: set[str] = set()
        succeeded_keys: set[str] = set()
        for now in range(12):
            tracker = generator.choice(trackers)
            key = generator.choice("aaaabc")
            if generator.random() < 0.25:
                tracker.consumed(now, keys=[key])
                succeeded_keys.add(key)
                failed_keys.clear()
            else:
                tracker.failed(now, f"event{now}", "ConnectionError", key=key)
                failed_keys.add(key)
        if failed_keys:
            failing_key = find_failing_key([tracker.report(12) for tracker in trackers])
            is_one_key = len(failed_keys) == 1 and succeeded_keys - failed_keys
            assert ({failing_key.name} if failing_key else None) == (failed_keys if is_one_key else None), seed
            found += failing_key is not None
    assert found > 20


def test_only_a_recent_success_of_another_key_counts() -> None:
    assert find_failing_key([report_of_failures("bob")])
    assert not find_failing_key([report_of_failures("bob", other_key="bob")])
    assert not find_failing_key([report_of_failures("bob", now=LATELY + 1)])
    assert not find_failing_key([report_of_failures("")])


def test_failures_without_keys_from_an_old_release_count_for_a_key_only_if_their_events_have_it() -> None:
    report = report_of_failures("bob")
    old_report = structs.replace(report, succeeded_key=None, failed_key=None)
    assert find_failing_key([report, old_report])
    unknown_failure = structs.replace(report.latest[0], event="another")
    assert not find_failing_key([report, structs.replace(old_report, latest=[unknown_failure])])


def test_one_failing_key_hides_nothing_critical() -> None:
    observation = QueueObservation(
        ready=5, consumers=0, dead=0, paused=False, reports=[], former=[report_of_failures("bob")]
    )
    assert [(judgement.level, judgement.state) for judgement in judge(observation, CheckThresholds())] == [
        (Level.CRITICAL, CheckState.NO_CONSUMERS),
        (Level.WARNING, CheckState.FAILING),
    ]


def test_a_secret_key_is_not_named() -> None:
    failing_key = find_failing_key([report_of_failures(f"secret:{'0' * 8}:{'1' * 32}")])
    assert failing_key is not None
    problem = Problem(Level.WARNING, CheckState.FAILING, "q", "One key has only failing jobs.", queue="q")
    assert with_failing_key(problem, failing_key).private == ""
