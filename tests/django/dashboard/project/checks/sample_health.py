"""Gives the dashboard metrics and problems to show, without running a worker."""

import time

import msgspec
import pytest

from postroom.base.problem import Problem
from postroom.base.wire.message import Message, new_id
from postroom.core.consumer.recording.metrics_records import METRICS, Counts, MetricsRecord
from postroom.core.runtime.runtime import broker
from testbed.waiting import TIMEOUT


def publish_metrics(ago: float, release: str = "", **queues: Counts) -> None:
    """Publishes one minute of a consumer's metrics, dated ``ago`` seconds in the past."""
    timestamp = time.time() - ago
    for queue in queues:
        broker().declare(queue)
    record = MetricsRecord("host-1", int(ago), timestamp, queues, release=release)
    broker().publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, timestamp)], 0, TIMEOUT)


def set_problems(monkeypatch: pytest.MonkeyPatch, *problems: Problem) -> None:
    monkeypatch.setattr("postroom.operate.health.problems.ProblemFinder.find_by_queue", lambda *_: list(problems))
