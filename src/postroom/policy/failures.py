"""Distinguishes a worker that always fails from a single bad event."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from msgspec import Struct, structs

from .retry import MAX_NEWER_CODE_DELAY

MANY: Final = 3
"""The number of failures that implicates the worker: of different events, or of one if it has never succeeded."""
FORGET_AFTER: Final = 3600.0
"""Seconds after which a failure does not count any more. No retry waits for longer."""
CODE_FOUND: Final = 2 * MAX_NEWER_CODE_DELAY
"""Seconds after which we assume that an event which needed newer code has been consumed elsewhere."""


def places(traceback: str) -> tuple[str, ...]:
    """Returns the file and line entries of a traceback. They identify a failure even if its message varies."""
    return tuple(line for line in traceback.splitlines() if 'File "' in line)


class Failure(Struct, frozen=True):
    """A failed event. ``seconds`` is the time since its last failure, and ``attempts`` counts its failed attempts.
    ``error`` is the exception's type without its text, which may contain personal data."""

    event: str
    seconds: float
    attempts: int
    error: str


class Failures:
    """Tracks a queue's failures in one consumer since its last success. All times must come from the same clock."""

    def __init__(self) -> None:
        self._consumed: float | None = None
        self._latest: dict[str, tuple[float, int, str]] = {}
        self._newer: float | None = None

    def consumed(self, now: float) -> None:
        self._consumed = now
        self._latest.clear()

    def failed(self, now: float, event: str, error: str) -> None:
        """Records a failed attempt. Only the latest ``MANY`` events are kept."""
        _, attempts, _ = self._latest.pop(event, (now, 0, ""))
        self._latest[event] = now, attempts + 1, error
        if len(self._latest) > MANY:
            del self._latest[next(iter(self._latest))]

    def newer(self, now: float) -> None:
        """Records that an event needs newer code."""
        self._newer = now

    def report(self, now: float) -> "FailureReport":
        failures = [
            Failure(event, now - at, attempts, error) for event, (at, attempts, error) in self._latest.items()
        ]
        consumed, newer = (None if at is None else now - at for at in (self._consumed, self._newer))
        return FailureReport(consumed, failures, newer)


class FailureReport(Struct, frozen=True):
    """A consumer's recent failures in one queue."""

    consumed: float | None = None  # seconds since the last success; None if there was none
    latest: list[Failure] = []  # at most ``MANY`` events that have failed since then, oldest first
    newer: float | None = None  # seconds since an event last needed newer code; None if none did


def needs_newer_code(reports: Sequence[FailureReport]) -> bool:
    """Returns whether any consumer of the queue has recently met an event that needs newer code."""
    return any(report.newer is not None and report.newer < CODE_FOUND for report in reports)


def always_failing(reports: Sequence[FailureReport]) -> list[Failure]:
    """Returns the latest failures, newest first, if the reports of a queue's consumers show that its worker fails for
    every event. Otherwise returns an empty list."""
    consumed = min((report.consumed for report in reports if report.consumed is not None), default=None)
    since = FORGET_AFTER if consumed is None else min(FORGET_AFTER, consumed)
    attempts: defaultdict[str, int] = defaultdict(int)
    latest: dict[str, Failure] = {}
    for failure in sorted((each for report in reports for each in report.latest), key=lambda each: each.seconds):
        if failure.seconds < since:
            attempts[failure.event] += failure.attempts
            latest.setdefault(failure.event, failure)
    if len(latest) >= MANY or (consumed is None and sum(attempts.values()) >= MANY):
        return [structs.replace(failure, attempts=attempts[event]) for event, failure in latest.items()]
    return []
