"""How the outcomes of jobs affect the concurrency of their queue."""

import time

import pytest

from postroom.base.policy.report import Bottleneck
from postroom.base.signals import Paused, Retry
from postroom.base.wire.steps import StepReport
from postroom.core.consumer.planning.plan import ConcurrencyBounds, PoolReason, QueuePlan
from postroom.core.consumer.sizing.executor_load import BUSY_SHARE
from postroom.core.consumer.sizing.measurements import JobMeasurements
from postroom.core.consumer.sizing.profile import QueueProfile
from postroom.core.consumer.sizing.usage import Usage
from postroom.core.executor.failure import failure
from postroom.core.executor.protocol import Done, HandlerKind, QueueDeclaration
from tests.core.consumer.queue_states import queue_state

DECLARATION = QueueDeclaration(
    name="q", kind=HandlerKind.FUNCTION, max_attempts=3, backoff=1, max_crashes=3, max_bytes=1000
)


def bottleneck_after(signal: Retry) -> Bottleneck:
    bounds = ConcurrencyBounds(executors=1, per_executor=100, total=100)
    plan = QueuePlan(DECLARATION, PoolReason.DEFAULT, bounds, Bottleneck.STARTING, is_elastic=True)
    profile = QueueProfile(queue_state(DECLARATION), plan)
    profile.account.held_slots = 100
    profile.concurrency.tick(time.monotonic(), time.time(), 100)
    for _ in range(100):
        profile.record_outcome(failure("q", 0, signal, 0.0, {}, checkpointed=False))
    return profile.concurrency.bottleneck


def test_a_pause_does_not_hold_a_queue_back_as_failures_do() -> None:
    assert bottleneck_after(Retry(after=1)) is Bottleneck.FAILURES
    assert bottleneck_after(Paused(after=1)) is not Bottleneck.FAILURES


@pytest.mark.parametrize(
    ("application_seconds", "longest_run_time", "per_process"),
    [(0.0001, 0.002, 32), (0.05, 0.002, 2), (0.0001, 1.0, 2), (None, 0.002, 2)],
    ids=["trivial steps", "steps that compute", "a flow that has begun to compute", "no shared commits"],
)
def test_only_flows_that_do_little_but_commit_run_by_the_dozen_in_a_busy_process(
    application_seconds: float | None, longest_run_time: float, per_process: int
) -> None:
    measurements = JobMeasurements(queue_state(DECLARATION))
    steps = StepReport(application_seconds=application_seconds)
    measurements.record_outcome(Done("q", [1], 0.002, 0, None, steps), held_slots=2)
    usage = Usage(running_count=2, longest_run_time=longest_run_time, elapsed=1.0, seconds=1.0, cpu_seconds=0.4)
    measurements.record_usage(time.monotonic(), 0.5, usage)
    assert int(BUSY_SHARE / measurements.cpu_share) == per_process
