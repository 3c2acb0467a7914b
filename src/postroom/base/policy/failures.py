"""Distinguishes a handler that always or often fails from a single bad event."""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Literal

from msgspec import Struct, structs

from .error_groups import error_example, signature
from .retry import MAX_NEWER_CODE_DELAY

MANY_FAILURES: Final = 3
"""The number of failures that implicates the handler: of different events, or of one if it has never succeeded."""
FORGET_AFTER: Final = 3600.0
"""Seconds after which a retried event that has not failed again must be gone, because no retry waits longer."""
NEWER_CODE_FOUND_AFTER: Final = 2 * MAX_NEWER_CODE_DELAY
"""Seconds after which we assume that an event which needed newer code has been consumed elsewhere."""

BUCKET_SECONDS: Final = 10.0
WINDOW: Final = 120.0
SAMPLE_SIZE: Final = 50
"""The share of failures is that of the last ``WINDOW`` seconds, or in a quiet queue of ``SAMPLE_SIZE`` attempts."""
HIGH_FAILURE_SHARE: Final = 0.15
MIN_FAILURES: Final = 8
MIN_EVENTS: Final = 5
"""A handler fails often if the share ``HIGH_FAILURE_SHARE`` of its attempts fail, and these are enough failures and
events."""
RECOVERED_AFTER: Final = 300.0
RECOVERED_BY: Final = 50
"""The seconds with only successes, or the consecutive successes, after which a handler no longer fails often."""
JUST_SUCCEEDED: Final = 10.0
"""Seconds after a success in which a handler that fails often is not said to fail with every event."""
MAX_ERRORS: Final = 20
ENDLESS_RETRIES: Final = ((60.0, 150, MANY_FAILURES), (300.0, 10, MANY_FAILURES), (3600.0, 10, 1))
"""The seconds, retries and different events from which ``Retry`` without any success is a problem. A job that polls
for a result asks for a few retries of one event, and stays below each of them."""
RETRY_GRACE: Final = 120.0
"""Seconds after the time of the latest retry, after which the events must be gone."""

Fate = Literal["", "retried", "buried"]
"""What has become of a failed event. It is empty for a request, for a step that its flow catches, and if unknown."""


def traceback_locations(traceback: str) -> tuple[str, ...]:
    """Returns the file and line entries of a traceback. They identify a failure even if its message varies."""
    return tuple(line for line in traceback.splitlines() if 'File "' in line)


class RecentFailure(Struct, frozen=True):
    """A failed event. ``seconds`` is the time since its last failure, and ``attempts`` counts its failed attempts.
    ``error`` is the exception's type without its text, which may contain personal data."""

    event: str
    seconds: float
    attempts: int
    error: str
    fate: str = ""  # a ``Fate``


class RecentAttempts(Struct, frozen=True, omit_defaults=True):
    """A queue's attempts of the last ``seconds``. ``events`` is the number of different events that have failed, and
    ``errors`` counts the failures by their ``signature``; both cover only the latest hundred failures. ``quiet`` and
    ``streak`` are the seconds and the successes since the last failure. ``names`` and ``steps`` count the same
    failures as ``errors``, with an empty key for those that have none."""

    seconds: float = 0.0
    consumed: int = 0
    failed: int = 0
    events: int = 0
    errors: dict[str, int] = {}
    quiet: float = FORGET_AFTER
    streak: int = 0
    names: dict[str, int] = {}
    steps: dict[str, int] = {}
    examples: dict[str, str] = {}  # the latest error for each of ``errors``; only for those who may see payloads


class Expiries(Struct, frozen=True):
    """The events that have expired before they ran, by name, and the seconds since the latest did."""

    names: dict[str, int]
    quiet: float


class Retries(Struct):
    """How often a job has raised ``Retry`` since its last success, which was at least ``seconds`` ago. ``events``
    has the first few of the events, and ``reason`` is the ``signature`` of the latest reason."""

    name: str
    seconds: float = 0.0
    count: int = 0
    events: set[str] = set()
    reason: str = ""


class _RetryStreak(Struct):
    retries: Retries
    began: float
    ends: float = 0.0


class EndedFlows(Struct, omit_defaults=True):
    """The ``count`` of flows that have returned. ``failed_in`` counts those with a failed step, by step."""

    count: int = 0
    failed_in: dict[str, int] = {}


class Origin(Struct, frozen=True):
    """Identifies a consumer. ``started`` is a Unix time, because a restarted container keeps its host and pid."""

    host: str = ""
    pid: int = 0
    started: float = 0.0


class _FailureSample(Struct, frozen=True):
    at: float
    event: str
    error: str
    name: str
    step: str


class _Bucket(Struct):
    began: float
    consumed: int = 0
    failed: int = 0


class FailureTracker:
    """Tracks a queue's failures in one consumer. All times must come from the same clock."""

    def __init__(self, origin: Origin | None = None) -> None:
        self._origin = origin or Origin()
        self._expired: Counter[str] = Counter()
        self._expired_at = 0.0
        self._consumed: float | None = None
        self._latest: dict[str, tuple[float, int, str, Fate]] = {}  # since the last success
        self._newer: float | None = None
        self._buckets: deque[_Bucket] = deque(maxlen=SAMPLE_SIZE)  # only those with attempts
        self._errors: deque[_FailureSample] = deque(maxlen=100)
        self._streak = 0
        self._retries: dict[str, _RetryStreak] = {}  # by the events' name

    @property
    def has_retries(self) -> bool:
        return bool(self._retries)

    def retried(self, now: float, event: str, name: str, reason: str, delay: float) -> None:
        """Records a ``Retry`` that counts as no attempt."""
        streak = self._retries.get(name)
        if streak is None or now > streak.ends:
            if streak is None and len(self._retries) >= MAX_ERRORS:
                self._retries.pop(next(iter(self._retries)))
            streak = self._retries[name] = _RetryStreak(Retries(name), now)
        streak.ends = max(streak.ends, now + delay + RETRY_GRACE)
        streak.retries.seconds = now - streak.began
        streak.retries.count += 1
        streak.retries.reason = reason[:300]
        if len(streak.retries.events) < MANY_FAILURES:
            streak.retries.events.add(event)

    def end_retries(self, names: Iterable[str]) -> None:
        """Records that events with these names have succeeded."""
        for name in names:
            self._retries.pop(name, None)

    def consumed(self, now: float, events: int = 1) -> None:
        self._consumed = now
        self._latest.clear()
        self._bucket(now).consumed += events
        self._streak += events

    def failed(
        self, now: float, event: str, error: str, message: str = "", fate: Fate = "", name: str = "", step: str = ""
    ) -> None:
        """Records a failed attempt. ``error`` is as in ``RecentFailure``, and ``message`` is the whole error. Only
        the latest ``MANY_FAILURES`` events are kept."""
        attempts = self._latest.pop(event, (now, 0, "", ""))[1]
        self._latest[event] = now, attempts + 1, error, fate
        if len(self._latest) > MANY_FAILURES:
            del self._latest[next(iter(self._latest))]
        self._bucket(now).failed += 1
        self._errors.append(_FailureSample(now, event, (message or error)[:300], name, step))
        self._streak = 0

    def expired(self, now: float, name: str) -> None:
        """Records that an event with this name has expired before it ran."""
        if self._expiries(now) is None:
            self._expired.clear()
        self._expired[name if name in self._expired or len(self._expired) < MAX_ERRORS else ""] += 1
        self._expired_at = now

    def newer(self, now: float) -> None:
        """Records that an event needs newer code."""
        self._newer = now

    def report(self, now: float, release: str = "") -> "FailureReport":
        failures = [RecentFailure(event, now - its[0], *its[1:]) for event, its in self._latest.items()]
        consumed, newer = (None if at is None else now - at for at in (self._consumed, self._newer))
        streaks = [streak.retries for streak in self._retries.values() if now <= streak.ends]
        retries = [
            structs.replace(streak, events=set(streak.events), reason=signature(streak.reason)) for streak in streaks
        ]
        recent, expiries = self._recent(now), self._expiries(now)
        return FailureReport(consumed, failures, newer, recent, expiries, self._origin, release, retries)

    def _expiries(self, now: float) -> Expiries | None:
        quiet, consumed = now - self._expired_at, math.inf if self._consumed is None else now - self._consumed
        return Expiries(dict(self._expired), quiet) if self._expired and not _is_over(quiet, consumed) else None

    def _bucket(self, now: float) -> _Bucket:
        if not self._buckets or now - self._buckets[-1].began >= BUCKET_SECONDS:
            self._buckets.append(_Bucket(now))
        return self._buckets[-1]

    def _recent(self, now: float) -> RecentAttempts:
        total = _Bucket(now)
        for bucket in reversed(self._buckets):
            if now - bucket.began > (FORGET_AFTER if total.consumed + total.failed < SAMPLE_SIZE else WINDOW):
                break
            total = _Bucket(bucket.began, total.consumed + bucket.consumed, total.failed + bucket.failed)
        failures = [each for each in self._errors if each.at >= total.began]
        errors = _most_frequent([Counter(signature(each.error, each.step) for each in failures)])
        latest = {signature(each.error, each.step): each for each in failures}
        return RecentAttempts(
            seconds=now - total.began,
            consumed=total.consumed,
            failed=total.failed,
            events=len({each.event for each in failures}),
            errors=errors,
            examples={group: error_example(latest[group].error, latest[group].step) for group in errors},
            quiet=now - self._errors[-1].at if self._errors else FORGET_AFTER,
            streak=self._streak,
            names=_most_frequent([Counter(each.name for each in failures)]),
            steps=_most_frequent([Counter(each.step for each in failures)]),
        )


class FailureReport(Struct, frozen=True, omit_defaults=True):
    """A consumer's recent failures in one queue."""

    consumed: float | None = None  # seconds since the last success; None if there was none
    latest: list[RecentFailure] = []  # at most ``MANY_FAILURES`` events that have failed since then, oldest first
    newer: float | None = None  # seconds since an event last needed newer code; None if none did
    recent: RecentAttempts = RecentAttempts()
    expiries: Expiries | None = None
    origin: Origin = Origin()
    release: str = ""
    retries: list[Retries] = []

    @property
    def is_clean(self) -> bool:
        """Whether nothing has recently failed or expired."""
        return not (self.latest or self.recent.failed or self.expiries)


def strip_for_storage(report: FailureReport) -> FailureReport:
    """Returns the part of a report that must outlive its consumer. It has no error messages, because ``erase`` cannot
    reach the stream that stores it."""
    if report.is_clean:
        return FailureReport(report.consumed)
    return structs.replace(
        report, newer=None, retries=[], recent=structs.replace(report.recent, errors={}, examples={})
    )


def age_report(stored: FailureReport, age: float, succeeded: float, successes: int) -> FailureReport:
    """Returns what still holds of a report that was stored ``age`` seconds ago. ``succeeded`` is the seconds since
    the queue's latest success in any consumer, and ``successes`` is their number since the report."""
    latest = [structs.replace(each, seconds=each.seconds + age) for each in stored.latest]
    recent = structs.replace(stored.recent, seconds=stored.recent.seconds + age, quiet=stored.recent.quiet + age)
    is_outdated = successes >= SAMPLE_SIZE or recent.quiet > FORGET_AFTER or _is_over(recent.quiet, succeeded)
    expiries = stored.expiries and structs.replace(stored.expiries, quiet=stored.expiries.quiet + age)
    return structs.replace(
        stored,
        consumed=None if stored.consumed is None else stored.consumed + age,
        latest=[each for each in latest if each.seconds < succeeded],
        recent=RecentAttempts() if is_outdated else recent,
        expiries=None if expiries is None or _is_over(expiries.quiet, succeeded) else expiries,
    )


def seconds_since_success(reports: Sequence[FailureReport]) -> float:
    """Returns the seconds since any of these consumers succeeded, or infinity."""
    return min((report.consumed for report in reports if report.consumed is not None), default=math.inf)


def current_expiries(reports: Sequence[FailureReport]) -> list[Expiries]:
    """Returns the consumers' expiries, except those from which the queue has recovered."""
    succeeded = seconds_since_success(reports)
    return [each.expiries for each in reports if each.expiries and not _is_over(each.expiries.quiet, succeeded)]


def endless_retries(reports: Sequence[FailureReport]) -> list[Retries]:
    """Returns the jobs that have done nothing but raise ``Retry`` for too long, with the sums of all consumers."""
    totals: dict[str, Retries] = {}
    for retries in (retries for report in reports for retries in report.retries):
        total = totals.setdefault(retries.name, Retries(retries.name, retries.seconds, reason=retries.reason))
        total.seconds = min(total.seconds, retries.seconds)  # The job may have succeeded in one of the consumers.
        total.count += retries.count
        total.events |= retries.events
    return [total for total in totals.values() if any(_reaches(total, *threshold) for threshold in ENDLESS_RETRIES)]


def _reaches(retries: Retries, seconds: float, count: int, events: int) -> bool:
    return retries.seconds >= seconds and retries.count >= count and len(retries.events) >= events


def needs_newer_code(reports: Sequence[FailureReport]) -> bool:
    """Returns whether any consumer of the queue has recently met an event that needs newer code."""
    return any(report.newer is not None and report.newer < NEWER_CODE_FOUND_AFTER for report in reports)


def find_constant_failures(reports: Sequence[FailureReport]) -> list[RecentFailure]:
    """Returns the latest failures, newest first, if the reports of a queue's consumers show that its handler fails
    for every event. Otherwise returns an empty list."""
    failures = failures_since_success(reports)
    never = all(report.consumed is None for report in reports)
    return (
        failures
        if len(failures) >= MANY_FAILURES or (never and sum(each.attempts for each in failures) >= MANY_FAILURES)
        else []
    )


def failures_since_success(reports: Sequence[FailureReport]) -> list[RecentFailure]:
    """Returns the events that have failed since any consumer of the queue last succeeded, newest first."""
    since = seconds_since_success(reports)
    attempts: defaultdict[str, int] = defaultdict(int)
    latest: dict[str, RecentFailure] = {}
    for failure in sorted((each for report in reports for each in report.latest), key=lambda each: each.seconds):
        if failure.seconds < since and (failure.fate != "retried" or failure.seconds < FORGET_AFTER):
            attempts[failure.event] += failure.attempts
            latest.setdefault(failure.event, failure)
    return [structs.replace(failure, attempts=attempts[event]) for event, failure in latest.items()]


def sum_recent_attempts(reports: Sequence[FailureReport]) -> RecentAttempts:
    """Adds up the recent attempts of a queue's consumers."""
    recent = [report.recent for report in reports]
    return RecentAttempts(
        seconds=max((each.seconds for each in recent), default=0.0),
        consumed=sum(each.consumed for each in recent),
        failed=sum(each.failed for each in recent),
        events=max((each.events for each in recent), default=0),  # a retry may have run in another consumer
        errors=_most_frequent(each.errors for each in recent),
        quiet=min((each.quiet for each in recent), default=FORGET_AFTER),
        streak=min((each.streak for each in recent if each.failed), default=0),
        names=_most_frequent(each.names for each in recent),
        steps=_most_frequent(each.steps for each in recent),
    )


def is_often_failing(recent: RecentAttempts) -> bool:
    """Returns whether a high share of attempts fail, for enough different events, while others succeed. Returns False
    once the handler has recovered."""
    if (recent.quiet > RECOVERED_AFTER and recent.streak) or recent.streak >= RECOVERED_BY or not recent.consumed:
        return False
    is_high = recent.failed >= HIGH_FAILURE_SHARE * (recent.consumed + recent.failed)
    return is_high and recent.failed >= MIN_FAILURES and recent.events >= MIN_EVENTS


def fails_intermittently(reports: Sequence[FailureReport]) -> bool:
    """Returns whether a handler fails often but has just succeeded, so that a few failures in a row are no outage."""
    return seconds_since_success(reports) < JUST_SUCCEEDED and is_often_failing(sum_recent_attempts(reports))


def _is_over(quiet: float, succeeded: float) -> bool:
    """Returns whether a fault that last occurred ``quiet`` seconds ago is over. Time alone does not show that: the
    latest success, ``succeeded`` seconds ago, must have followed it."""
    return quiet > RECOVERED_AFTER and succeeded < quiet


def _most_frequent(counts: Iterable[Mapping[str, int]]) -> dict[str, int]:
    total: Counter[str] = sum(map(Counter, counts), Counter())
    return dict(total.most_common(MAX_ERRORS))
