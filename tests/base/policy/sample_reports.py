"""Builds the consumers' reports and the observations that checks judge."""

from typing import Any

from postroom.base.policy.checks import QueueObservation
from postroom.base.policy.report import ConsumerReport, RunningEventReport


def make_report(**overrides: Any) -> ConsumerReport:
    """Returns the report of a healthy consumer that has run for an hour and takes 0.1 s per event.

    It finished its last event a second ago, and its queue was last empty 10 s ago.
    """
    defaults: dict[str, Any] = {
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
    return ConsumerReport(**{**defaults, **overrides})


def make_observation(ready: int = 0, *reports: ConsumerReport, **overrides: Any) -> QueueObservation:
    defaults: dict[str, Any] = {"consumers": len(reports), "dead": 0, "paused": False}
    return QueueObservation(ready=ready, reports=reports, **{**defaults, **overrides})


def make_running(seconds: float, limit: float | None) -> RunningEventReport:
    return RunningEventReport("01J", seconds, limit, 4711)


NEW_CONSUMER: dict[str, Any] = {"up": 2.0, "mean": None, "quiet": None, "emptied": None, "done": 0}
