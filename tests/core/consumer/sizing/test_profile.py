"""How the outcomes of jobs affect the concurrency of their queue."""

import time

from postroom.base.policy.report import Bottleneck
from postroom.base.signals import Paused, Retry
from postroom.core.consumer.planning.plan import ConcurrencyBounds, PoolReason, QueuePlan
from postroom.core.consumer.sizing.profile import QueueProfile
from postroom.core.executor.failure import failure
from postroom.core.executor.protocol import HandlerKind, QueueDeclaration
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
