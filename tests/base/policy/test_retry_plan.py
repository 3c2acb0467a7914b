"""Lists of delays and ``retry_for``: in the verdict, and wherever they can be declared."""

from contextlib import suppress
from datetime import timedelta
from itertools import pairwise
from random import Random

import pytest

from postroom import Queue, Retry, RetryRule, Run, current_job, flow, job
from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.policy.failures import FailureTracker, failures_since_success
from postroom.base.policy.verdict import (
    BuryVerdict,
    FailedAttempt,
    FailureKind,
    Moment,
    RetryOptions,
    after_crash,
    after_failure,
)
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.message import Message
from postroom.core.runtime import runtime
from postroom.errors import DeclarationError, StepFailed
from postroom.extend import current_attempt

HOUR = 3600
PLAN = {"backoff": [60, timedelta(hours=2)], "retry_for": timedelta(days=1)}
FAILURE = FailedAttempt(FailureKind.FAILED, ErrorInfo("ValueError", "no"), "", 0.0, 0.1)

attempts = []


@pytest.fixture(autouse=True)
def own_runtime():
    attempts.clear()
    previous = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(previous)


def fail(number: int = 0) -> None:
    try:
        raise ConnectionError("the endpoint is down")
    except ConnectionError:
        attempts.append((current_attempt().clock(), current_job().is_last_attempt))
        raise


def assert_plan_was_followed():
    times, are_last = zip(*attempts, strict=True)
    first_delay, *repeated_delays, last_delay = (later - earlier for earlier, later in pairwise(times))
    assert 54 <= first_delay < 65
    assert all(1.8 * HOUR <= delay < 2 * HOUR + 5 for delay in repeated_delays)
    assert last_delay < 2 * HOUR + 5
    assert times[-1] - times[0] == pytest.approx(24 * HOUR, abs=5)
    assert are_last == (False,) * (len(times) - 1) + (True,)


@pytest.mark.parametrize(("backoff", "longest"), [(60.0, HOUR), (24.0 * HOUR, 24 * HOUR)])
def test_a_backoff_doubles_up_to_an_hour_unless_it_is_longer(backoff, longest):
    message = Message("id", b"", {h.ATTEMPTS: 8}, 0.0)
    verdict = after_failure(message, FAILURE, RetryOptions(10, backoff, 3), Moment(1e9, "host", 0.5))
    assert verdict.delay == longest / 2


@pytest.mark.parametrize("seed", range(20))
def test_an_attempt_knows_at_its_start_whether_the_verdict_will_bury_it(seed):
    chance = Random(seed)
    backoff = chance.choice((5.0, (10.0, 300.0), (9000.0,)))
    options = RetryOptions(chance.choice((4, 10**6)), backoff, 3, retry_for=chance.uniform(1, 20_000))
    headers = {}
    now = 1e9
    for _ in range(2):  # The second round follows a requeue.
        failures = []
        while True:
            is_last = options.plan.is_last_attempt(headers)
            now += chance.choice((0, 1, 700))  # The attempt starts late, or takes long.
            failures.append(now)
            message, moment = Message("id", b"", headers, 0.0), Moment(now, "host", chance.random())
            if chance.random() < 0.3:
                verdict = after_crash(message, ExitCause(ExitKind.TIME_LIMIT), options, moment)
            else:
                verdict = after_failure(message, FAILURE, options, moment)
            assert isinstance(verdict, BuryVerdict) == is_last
            if is_last:
                break
            period_end = failures[0] + options.retry_for
            assert 0 <= verdict.delay <= max(0, period_end - now)
            headers, now = verdict.headers, now + verdict.delay
        assert len(failures) > 1
        assert len(failures) == options.max_attempts or now >= failures[0] + options.retry_for
        headers = h.for_requeue(verdict.headers)


@pytest.mark.parametrize("place", ["job", "ordered job", "shared queue", "job on a shared queue", "rule"])
def test_a_job_is_retried_for_a_day_and_becomes_a_dead_letter(postroom, place):
    options = {
        "job": lambda: PLAN,
        "ordered job": lambda: {"order_by": "number", **PLAN},
        "shared queue": lambda: {"queue": Queue("hooks", **PLAN)},
        "job on a shared queue": lambda: {"queue": Queue("hooks", max_attempts=2), **PLAN},
        "rule": lambda: {"max_attempts": 2, "retry_rules": {OSError: RetryRule(**PLAN)}},
    }[place]()

    @job(**options)
    def deliver(number: int) -> None:
        fail()

    job_id = deliver.enqueue(1)
    postroom.drain(raises=False)
    assert_plan_was_followed()
    assert deliver.status(job_id).state == "dead"


@pytest.mark.parametrize("way", ["step", "each", "job"])
@pytest.mark.parametrize("place", ["flow", "step"])
def test_a_step_is_retried_for_a_day_and_fails_in_its_flow(postroom, place, way):
    @job(**(PLAN if place == "flow" else {"max_attempts": 2}))
    def deliver(number: int) -> None:
        fail()

    @flow(**(PLAN if place == "flow" else {"max_attempts": 2}))
    def notify(run: Run) -> str:
        planned = run.options(**PLAN) if place == "step" else run
        with suppress(StepFailed):
            if way == "each":
                planned.each(fail, [1])
            else:
                planned.step(deliver if way == "job" else fail, 1)
        return "gave up"

    flow_id = notify.enqueue()
    postroom.drain(raises=False)
    assert_plan_was_followed()
    assert notify.result(flow_id) == "gave up"


def test_max_attempts_beside_retry_for_still_ends_the_retries(postroom):
    job("deliver", max_attempts=3, **PLAN)(lambda: fail()).enqueue()
    postroom.drain(raises=False)
    assert [is_last for _, is_last in attempts] == [False, False, True]


def test_a_retry_with_a_period_keeps_its_delay_and_gives_up(postroom):
    @job(max_attempts=2)
    def deliver() -> None:
        attempts.append(current_job().attempt)
        raise Retry(after=HOUR, retry_for=timedelta(hours=2.5))

    job_id = deliver.enqueue()
    postroom.drain(raises=False)
    assert attempts == [1, 2, 3, 4]
    assert deliver.status(job_id).state == "dead"


def test_a_duplicate_start_does_not_take_over_a_flow_that_awaits_a_long_retry(postroom, monkeypatch):
    @flow(backoff=[HOUR], max_attempts=2)
    def notify(run: Run) -> None:
        run.step(fail)

    # The journal reads the real clock, so without a timeout only the list protects the flow.
    monkeypatch.setattr("postroom.extensions.flows.journal.STALL_TIMEOUT", 0.0)
    for _ in range(2):
        notify.with_options(job_id="order-7").enqueue()
    postroom.drain(raises=False)
    assert attempts[1][0] - attempts[0][0] >= 0.9 * HOUR


def test_a_failure_is_remembered_until_its_long_retry_is_overdue():
    tracker = FailureTracker()
    tracker.failed(1.0, "id", "ConnectionError", fate="retried", delay=6 * HOUR)
    assert failures_since_success([tracker.report(5 * HOUR)])
    assert not failures_since_success([tracker.report(8 * HOUR)])


@pytest.mark.parametrize("options", [{"backoff": []}, {"backoff": [5, -1]}, {"backoff": ["5 min"]}, {"retry_for": 0}])
def test_an_invalid_plan_is_refused(options):
    (name,) = options
    with pytest.raises(DeclarationError, match=name):
        Queue("hooks", **options)
    with pytest.raises(DeclarationError, match=name):
        job("deliver", retry_rules={OSError: RetryRule(**options)})(lambda: None)
