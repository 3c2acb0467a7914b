"""Distinguishes a worker that always or often fails from a single bad event."""

from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from typing import Final, Literal

from msgspec import Struct, structs

from .error_groups import signature
from .retry import MAX_NEWER_CODE_DELAY

MANY: Final = 3
"""The number of failures that implicates the worker: of different events, or of one if it has never succeeded."""
FORGET_AFTER: Final = 3600.0
"""Seconds after which a failure does not count any more. No retry waits for longer."""
CODE_FOUND: Final = 2 * MAX_NEWER_CODE_DELAY
"""Seconds after which we assume that an event which needed newer code has been consumed elsewhere."""

BUCKET: Final = 10.0
WINDOW: Final = 120.0
SAMPLE: Final = 50
"""The share of failures is that of the last ``WINDOW`` seconds, or in a quiet queue of ``SAMPLE`` attempts."""
OFTEN: Final = 0.15
MIN_FAILURES: Final = 8
MIN_EVENTS: Final = 5
"""A worker fails often if the share ``OFTEN`` of its attempts fail, and these are enough failures and events."""
RECOVERED_AFTER: Final = 300.0
RECOVERED_BY: Final = 50
"""The seconds without a failure, or the consecutive successes, after which a worker no longer fails often."""
MAX_ERRORS: Final = 20

Fate = Literal["", "retried", "buried"]
"""What has become of a failed event. It is empty for a request, which is only answered, and if it is unknown."""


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
    fate: str = ""  # a ``Fate``


class RecentAttempts(Struct, frozen=True):
    """A queue's attempts of the last ``seconds``. ``events`` is the number of different events that have failed, and
    ``errors`` counts the failures by their ``signature``; both cover only the latest hundred failures. ``quiet`` and
    ``streak`` are the seconds and the successes since the last failure."""

    seconds: float = 0.0
    consumed: int = 0
    failed: int = 0
    events: int = 0
    errors: dict[str, int] = {}
    quiet: float = FORGET_AFTER
    streak: int = 0


class _Bucket(Struct):
    began: float
    consumed: int = 0
    failed: int = 0


class Failures:
    """Tracks a queue's failures in one consumer. All times must come from the same clock."""

    def __init__(self) -> None:
        self._consumed: float | None = None
        self._latest: dict[str, tuple[float, int, str, Fate]] = {}  # since the last success
        self._newer: float | None = None
        self._buckets: deque[_Bucket] = deque(maxlen=SAMPLE)  # only those with attempts
        self._errors: deque[tuple[float, str, str]] = deque(maxlen=100)
        self._streak = 0

    def consumed(self, now: float, events: int = 1) -> None:
        self._consumed = now
        self._latest.clear()
        self._bucket(now).consumed += events
        self._streak += events

    def failed(self, now: float, event: str, error: str, message: str = "", fate: Fate = "") -> None:
        """Records a failed attempt. ``error`` is as in ``Failure``, and ``message`` is the whole error. Only the
        latest ``MANY`` events are kept."""
        attempts = self._latest.pop(event, (now, 0, "", ""))[1]
        self._latest[event] = now, attempts + 1, error, fate
        if len(self._latest) > MANY:
            del self._latest[next(iter(self._latest))]
        self._bucket(now).failed += 1
        self._errors.append((now, event, (message or error)[:300]))
        self._streak = 0

    def newer(self, now: float) -> None:
        """Records that an event needs newer code."""
        self._newer = now

    def report(self, now: float) -> "FailureReport":
        failures = [Failure(event, now - its[0], *its[1:]) for event, its in self._latest.items()]
        consumed, newer = (None if at is None else now - at for at in (self._consumed, self._newer))
        return FailureReport(consumed, failures, newer, self._recent(now))

    def _bucket(self, now: float) -> _Bucket:
        if not self._buckets or now - self._buckets[-1].began >= BUCKET:
            self._buckets.append(_Bucket(now))
        return self._buckets[-1]

    def _recent(self, now: float) -> RecentAttempts:
        total = _Bucket(now)
        for bucket in reversed(self._buckets):
            if now - bucket.began > (FORGET_AFTER if total.consumed + total.failed < SAMPLE else WINDOW):
                break
            total = _Bucket(bucket.began, total.consumed + bucket.consumed, total.failed + bucket.failed)
        failures = [(event, error) for at, event, error in self._errors if at >= total.began]
        errors = dict(Counter(signature(error) for _, error in failures).most_common(MAX_ERRORS))
        quiet = now - self._errors[-1][0] if self._errors else FORGET_AFTER
        events = len({event for event, _ in failures})
        return RecentAttempts(now - total.began, total.consumed, total.failed, events, errors, quiet, self._streak)


class FailureReport(Struct, frozen=True):
    """A consumer's recent failures in one queue."""

    consumed: float | None = None  # seconds since the last success; None if there was none
    latest: list[Failure] = []  # at most ``MANY`` events that have failed since then, oldest first
    newer: float | None = None  # seconds since an event last needed newer code; None if none did
    recent: RecentAttempts = RecentAttempts()


def needs_newer_code(reports: Sequence[FailureReport]) -> bool:
    """Returns whether any consumer of the queue has recently met an event that needs newer code."""
    return any(report.newer is not None and report.newer < CODE_FOUND for report in reports)


def always_failing(reports: Sequence[FailureReport]) -> list[Failure]:
    """Returns the latest failures, newest first, if the reports of a queue's consumers show that its worker fails for
    every event. Otherwise returns an empty list."""
    failures = since_success(reports)
    never = all(report.consumed is None for report in reports)
    return failures if len(failures) >= MANY or (never and sum(each.attempts for each in failures) >= MANY) else []


def since_success(reports: Sequence[FailureReport]) -> list[Failure]:
    """Returns the events that have failed since any consumer of the queue last succeeded, newest first."""
    since = min([FORGET_AFTER, *(report.consumed for report in reports if report.consumed is not None)])
    attempts: defaultdict[str, int] = defaultdict(int)
    latest: dict[str, Failure] = {}
    for failure in sorted((each for report in reports for each in report.latest), key=lambda each: each.seconds):
        if failure.seconds < since:
            attempts[failure.event] += failure.attempts
            latest.setdefault(failure.event, failure)
    return [structs.replace(failure, attempts=attempts[event]) for event, failure in latest.items()]


def together(reports: Sequence[FailureReport]) -> RecentAttempts:
    """Adds up the recent attempts of a queue's consumers."""
    recent = [report.recent for report in reports]
    errors: Counter[str] = sum((Counter(each.errors) for each in recent), Counter())
    return RecentAttempts(
        seconds=max((each.seconds for each in recent), default=0.0),
        consumed=sum(each.consumed for each in recent),
        failed=sum(each.failed for each in recent),
        events=max((each.events for each in recent), default=0),  # a retry may have run in another consumer
        errors=dict(errors.most_common(MAX_ERRORS)),
        quiet=min((each.quiet for each in recent), default=FORGET_AFTER),
        streak=min((each.streak for each in recent if each.failed), default=0),
    )


def often_failing(recent: RecentAttempts) -> bool:
    """Returns whether a high share of attempts fail, for enough different events, while others succeed. Returns False
    once the worker has recovered."""
    if recent.quiet > RECOVERED_AFTER or recent.streak >= RECOVERED_BY or not recent.consumed:
        return False
    is_high = recent.failed >= OFTEN * (recent.consumed + recent.failed)
    return is_high and recent.failed >= MIN_FAILURES and recent.events >= MIN_EVENTS
