"""Builds the consumers' reports and the observations that checks judge."""

from typing import Any

from postroom.base.policy.checks import QueueObservation
from postroom.base.policy.report import ConsumerReport, RunningEventReport


def make_report(**other: Any) -> ConsumerReport:
    """A consumer that has worked for an hour, an event in 0.1 s, the last a second ago, on what came 10 s ago."""
    usual: dict[str, Any] = {
        "consumer": "c",
        "queue": "q",
        "up": 3600.0,
        "slots": 1,
        "mean": 0.1,
        "rate": 10.0,
        "done": 1000,
        "in_hand": 1,
        "quiet": 1.0,
        "emptied": 10.0,
    }
    return ConsumerReport(**{**usual, **other})


def make_observation(ready: int = 0, *reports: ConsumerReport, **other: Any) -> QueueObservation:
    usual: dict[str, Any] = {"consumers": len(reports), "dead": 0, "paused": False}
    return QueueObservation(ready=ready, reports=reports, **{**usual, **other})


def make_running(seconds: float, limit: float | None) -> RunningEventReport:
    return RunningEventReport("01J", seconds, limit, 4711)


NEW_CONSUMER: dict[str, Any] = {"up": 2.0, "mean": None, "quiet": None, "emptied": None, "done": 0}
