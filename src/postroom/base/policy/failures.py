"""Distinguishes a handler that always or often fails from a single bad event."""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Final, Literal

from msgspec import Struct, structs

from .error_groups import error_example, signature
from .latest_key import KeyTracker, LatestKey
from .retry import MAX_NEWER_CODE_DELAY

MANY_FAILURES: Final = 3
"""The number of failures that implicates the handler: of different events, or of one if it has never succeeded."""
FORGET_AFTER: Final = 3600.0
"""Seconds after the due time of its retry, after which an event that has not failed again must be gone."""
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
FEW_BAD_EVENTS: Final = 100
BAD_SHARE: Final = 0.01
"""Failed events in a row can be few only below that number, or below this share of the successes before them."""
MAX_BAD_EVENTS: Final = 1000
"""From so many failed events in a row on, the handler is implicated however many have succeeded before them."""
MAX_ERRORS: Final = 20
MAX_FAILURE_SAMPLES: Final = 100
MAX_MESSAGE_LENGTH: Final = 300


class _RetryThreshold(Struct, frozen=True):
    seconds: float
    count: int
    events: int


ENDLESS_RETRIES: Final = (
    _RetryThreshold(seconds=60.0, count=150, events=MANY_FAILURES),
    _RetryThreshold(seconds=300.0, count=10, events=MANY_FAILURES),
    _RetryThreshold(seconds=3600.0, count=10, events=1),
)
"""The seconds, retries and different events from which ``Retry`` without any success is a problem. A job that polls
for a result asks for a few retries of one event, and stays below each of them."""
LONG_OUTAGE: Final = 120.0
"""Seconds after which an ``Outage`` is critical. A shorter one may only be a service's rate limit."""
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
    delay: float = 0.0  # the seconds from its last failure to its retry, if known
    lasted: float = 0.0  # the seconds from its first failure, in any consumer, to its last


class SuccessRun(Struct, frozen=True, array_like=True):
    """A consumer's latest ``count`` successes, between which at most ``WINDOW`` seconds passed. ``seconds`` is the
    time since the last of them."""

    count: int
    seconds: float

    def older_by(self, seconds: float) -> SuccessRun:
        return SuccessRun(self.count, self.seconds + seconds)


class RecentAttempts(Struct, frozen=True, omit_defaults=True):
    """A summary of a queue's recent attempts. Its details cover only the latest ``MAX_FAILURE_SAMPLES`` failures.

    Attributes:
        seconds: How far back the summary reaches.
        consumed: The number of successes.
        failed: The number of failures.
        events: The number of different events that have failed.
        errors: The numbers of failures by their ``signature``.
        quiet: The seconds since the last failure.
        streak: The number of successes since the last failure.
        names: The numbers of failures by the event's name, which may be empty.
        steps: The numbers of failures by the flow's step, which may be empty.
    """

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
    has the first few of the events, and ``reason`` is the ``signature`` of the latest reason. If that was an
    ``Outage``, ``outage_seconds`` is how long it had lasted. ``quiet`` is the seconds since the latest one."""

    name: str
    seconds: float = 0.0
    count: int = 0
    events: set[str] = set()
    reason: str = ""
    outage_seconds: float | None = None
    quiet: float = 0.0


class _RetryStreak(Struct):
    retries: Retries
    began: float
    ends: float = 0.0
    retried_at: float = 0.0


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


class _FailedEvent(Struct, frozen=True):
    failed_at: float
    attempts: int
    error: str
    fate: Fate
    delay: float
    first_failed_at: float

    def report(self, event: str, now: float) -> RecentFailure:
        lasted = self.failed_at - self.first_failed_at
        return RecentFailure(event, now - self.failed_at, self.attempts, self.error, self.fate, self.delay, lasted)


class _Bucket(Struct):
    """The numbers of attempts in a period of ``BUCKET_SECONDS``."""

    began: float
    consumed: int = 0
    failed: int = 0


class FailureTracker:
    """Tracks a queue's failures in one consumer. All times must come from the same clock."""

    def __init__(self, origin: Origin | None = None) -> None:
        self._origin = origin or Origin()
        self._expiry_counts: Counter[str] = Counter()
        self._expired_at = 0.0
        self._succeeded_at: float | None = None
        self._failed_events: dict[str, _FailedEvent] = {}  # since the last success
        self._needed_newer_code_at: float | None = None
        self._buckets: deque[_Bucket] = deque(maxlen=SAMPLE_SIZE)  # only those with attempts
        self._samples: deque[_FailureSample] = deque(maxlen=MAX_FAILURE_SAMPLES)
        self._success_streak = 0
        self._run_length = 0
        self._succeeded_keys = KeyTracker()
        self._failed_keys = KeyTracker()
        self._retry_streaks: dict[str, _RetryStreak] = {}  # by the events' name

    @property
    def has_retries(self) -> bool:
        return bool(self._retry_streaks)

    def retried(
        self, now: float, event: str, name: str, reason: str, delay: float, outage_seconds: float | None = None
    ) -> None:
        """Records a ``Retry`` that counts as no attempt."""
        streak = self._retry_streaks.get(name)
        if streak is None or now > streak.ends:
            if streak is None and len(self._retry_streaks) >= MAX_ERRORS:
                self._retry_streaks.pop(next(iter(self._retry_streaks)))
            streak = self._retry_streaks[name] = _RetryStreak(Retries(name), now)
        streak.ends = max(streak.ends, now + delay + RETRY_GRACE)
        streak.retried_at = now
        streak.retries.seconds = now - streak.began
        streak.retries.count += 1
        streak.retries.reason = reason[:MAX_MESSAGE_LENGTH]
        streak.retries.outage_seconds = outage_seconds
        if len(streak.retries.events) < MANY_FAILURES:
            streak.retries.events.add(event)

    def end_retries(self, names: Iterable[str]) -> None:
        """Records that events with these names have succeeded."""
        for name in names:
            self._retry_streaks.pop(name, None)

    def consumed(self, now: float, events: int = 1, keys: Iterable[str] = ()) -> None:
        """Records that a number of events have succeeded, which have these keys."""
        for key in keys:
            self._succeeded_keys.add(now, key)
        if self._succeeded_at is not None and now - self._succeeded_at > WINDOW:
            self._run_length = 0
        self._run_length += events
        self._succeeded_at = now
        self._failed_events.clear()
        self._current_bucket(now).consumed += events
        self._success_streak += events

    def failed(
        self,
        now: float,
        event: str,
        error: str,
        message: str = "",
        fate: Fate = "",
        name: str = "",
        step: str = "",
        key: str = "",
        delay: float = 0.0,
        lasted: float = 0.0,
    ) -> None:
        """Records a failed attempt. ``error`` and ``lasted`` are as in ``RecentFailure``, and ``message`` is the
        whole error. Only the latest ``MAX_BAD_EVENTS`` events are kept."""
        attempts = 1
        first_failed_at = now - lasted
        if previous_failure := self._failed_events.pop(event, None):
            attempts += previous_failure.attempts
            first_failed_at = min(first_failed_at, previous_failure.first_failed_at)
        self._failed_events[event] = _FailedEvent(now, attempts, error, fate, delay, first_failed_at)
        if len(self._failed_events) > MAX_BAD_EVENTS:
            del self._failed_events[next(iter(self._failed_events))]
        self._failed_keys.add(now, key, event)
        self._current_bucket(now).failed += 1
        self._samples.append(_FailureSample(now, event, (message or error)[:MAX_MESSAGE_LENGTH], name, step))
        self._success_streak = 0

    def expired(self, now: float, name: str) -> None:
        """Records that an event with this name has expired before it ran."""
        if self._current_expiries(now) is None:
            self._expiry_counts.clear()
        if name not in self._expiry_counts and len(self._expiry_counts) >= MAX_ERRORS:
            name = ""
        self._expiry_counts[name] += 1
        self._expired_at = now

    def newer(self, now: float) -> None:
        """Records that an event needs newer code."""
        self._needed_newer_code_at = now

    def report(self, now: float, release: str = "") -> FailureReport:
        failures = self._latest_failures(now)
        recent = self._summarize_attempts(now)
        return FailureReport(
            consumed=seconds_since(self._succeeded_at, now),
            latest=failures,
            newer=seconds_since(self._needed_newer_code_at, now),
            recent=recent,
            expiries=self._current_expiries(now),
            origin=self._origin,
            release=release,
            retries=self._current_retries(now),
            succeeded_key=self._succeeded_keys.report(now),
            failed_key=self._failed_keys.report(now, with_name=True) if failures or recent.failed else None,
            failed_count=len(self._failed_events),
            successes=None if self._succeeded_at is None else SuccessRun(self._run_length, now - self._succeeded_at),
        )

    def _latest_failures(self, now: float) -> list[RecentFailure]:
        """Returns the events that have failed last. It adds those that have begun to fail last, because the retries
        of older ones would hide them."""
        by_last_failure = list(self._failed_events)
        by_first_failure = sorted(by_last_failure, key=lambda event: self._failed_events[event].first_failed_at)
        chosen = {*by_last_failure[-MANY_FAILURES:], *by_first_failure[-MANY_FAILURES:]}
        return [failure.report(event, now) for event, failure in self._failed_events.items() if event in chosen]

    def _current_retries(self, now: float) -> list[Retries]:
        copies = []
        for streak in self._retry_streaks.values():
            if now <= streak.ends:
                events = set(streak.retries.events)
                reason = signature(streak.retries.reason)
                copies.append(
                    structs.replace(streak.retries, events=events, reason=reason, quiet=now - streak.retried_at)
                )
        return copies

    def _current_expiries(self, now: float) -> Expiries | None:
        if not self._expiry_counts:
            return None
        expiry_age = now - self._expired_at
        if self._succeeded_at is not None and _is_over(expiry_age, now - self._succeeded_at):
            return None
        return Expiries(dict(self._expiry_counts), expiry_age)

    def _current_bucket(self, now: float) -> _Bucket:
        if not self._buckets or now - self._buckets[-1].began >= BUCKET_SECONDS:
            self._buckets.append(_Bucket(now))
        return self._buckets[-1]

    def _summarize_attempts(self, now: float) -> RecentAttempts:
        total = _Bucket(now)
        for bucket in reversed(self._buckets):
            has_full_sample = total.consumed + total.failed >= SAMPLE_SIZE
            max_age = WINDOW if has_full_sample else FORGET_AFTER
            if now - bucket.began > max_age:
                break
            total = _Bucket(bucket.began, total.consumed + bucket.consumed, total.failed + bucket.failed)
        failures = [failure for failure in self._samples if failure.at >= total.began]
        errors = _most_frequent([Counter(signature(failure.error, failure.step) for failure in failures)])
        samples = {signature(failure.error, failure.step): failure for failure in failures}
        return RecentAttempts(
            seconds=now - total.began,
            consumed=total.consumed,
            failed=total.failed,
            events=len({failure.event for failure in failures}),
            errors=errors,
            examples={group: error_example(samples[group].error, samples[group].step) for group in errors},
            quiet=now - self._samples[-1].at if self._samples else FORGET_AFTER,
            streak=self._success_streak,
            names=_most_frequent([Counter(failure.name for failure in failures)]),
            steps=_most_frequent([Counter(failure.step for failure in failures)]),
        )


class FailureReport(Struct, frozen=True, omit_defaults=True):
    """A consumer's recent failures in one queue."""

    consumed: float | None = None  # seconds since the last success; None if there was none
    latest: list[RecentFailure] = []  # a few of the events that have failed since then, oldest first
    newer: float | None = None  # seconds since an event last needed newer code; None if none did
    recent: RecentAttempts = RecentAttempts()
    expiries: Expiries | None = None
    origin: Origin = Origin()
    release: str = ""
    retries: list[Retries] = []
    succeeded_key: LatestKey | None = None  # None if no event had a key
    failed_key: LatestKey | None = None
    failed_count: int = 0  # the events that have failed since the last success, up to ``MAX_BAD_EVENTS``
    successes: SuccessRun | None = None

    @property
    def is_clean(self) -> bool:
        """Whether nothing has recently failed or expired."""
        return not (self.latest or self.recent.failed or self.expiries)


def strip_for_storage(report: FailureReport) -> FailureReport:
    """Returns the part of a report that must outlive its consumer. It has no error messages and only digests of keys,
    because ``erase`` cannot reach the stream that stores it."""
    if report.is_clean:
        return FailureReport(report.consumed, succeeded_key=report.succeeded_key, successes=report.successes)
    recent = structs.replace(report.recent, errors={}, examples={})
    failed_key = report.failed_key and structs.replace(report.failed_key, name="")
    return structs.replace(report, newer=None, retries=[], recent=recent, failed_key=failed_key)


def age_report(report: FailureReport, age: float, success_age: float, successes: int) -> FailureReport:
    """Returns what still holds of a report that was stored ``age`` seconds ago. ``success_age`` is the seconds since
    the queue's latest success in any consumer, and ``successes`` is their number since the report."""
    failures = [structs.replace(failure, seconds=failure.seconds + age) for failure in report.latest]
    failures = [failure for failure in failures if failure.seconds < success_age]

    attempts = structs.replace(report.recent, seconds=report.recent.seconds + age, quiet=report.recent.quiet + age)
    if successes >= SAMPLE_SIZE or attempts.quiet > FORGET_AFTER or _is_over(attempts.quiet, success_age):
        attempts = RecentAttempts()

    expiries = report.expiries
    if expiries is not None:
        expiries = structs.replace(expiries, quiet=expiries.quiet + age)
        if _is_over(expiries.quiet, success_age):
            expiries = None

    own_success_age = report.consumed
    if own_success_age is not None:
        own_success_age += age
    return structs.replace(
        report,
        consumed=own_success_age,
        latest=failures,
        recent=attempts,
        expiries=expiries,
        succeeded_key=report.succeeded_key and report.succeeded_key.older_by(age),
        failed_key=report.failed_key and report.failed_key.older_by(age),
        failed_count=report.failed_count if failures else 0,
        successes=report.successes and report.successes.older_by(age),
    )


def seconds_since_success(reports: Sequence[FailureReport]) -> float:
    """Returns the seconds since any of these consumers succeeded, or infinity."""
    return min((report.consumed for report in reports if report.consumed is not None), default=math.inf)


def current_expiries(reports: Sequence[FailureReport]) -> list[Expiries]:
    """Returns the consumers' expiries, except those from which the queue has recovered."""
    success_age = seconds_since_success(reports)
    all_expiries = [report.expiries for report in reports if report.expiries]
    return [expiries for expiries in all_expiries if not _is_over(expiries.quiet, success_age)]


def endless_retries(reports: Sequence[FailureReport]) -> list[Retries]:
    """Returns the jobs that have done nothing but raise ``Retry`` for too long, with the sums of all consumers."""
    totals: dict[str, Retries] = {}
    for retries in chain.from_iterable(report.retries for report in reports):
        if retries.outage_seconds is not None:
            continue
        total = totals.setdefault(retries.name, Retries(retries.name, retries.seconds, reason=retries.reason))
        total.seconds = min(total.seconds, retries.seconds)  # The job may have succeeded in one of the consumers.
        total.count += retries.count
        total.events |= retries.events
    return [total for total in totals.values() if _is_endless(total)]


def longest_outage(reports: Sequence[FailureReport]) -> Retries | None:
    """Returns the retries that have waited longest for an ``Outage``, if any. One does not count while the queue's
    events still succeed now and then, in any consumer, unless it concerns only those with a certain name."""
    success_age = seconds_since_success(reports)
    outages = []
    for retries in chain.from_iterable(report.retries for report in reports):
        has_stopped_queue = success_age > retries.quiet + JUST_SUCCEEDED
        has_stopped_name = bool(retries.name) and (retries.outage_seconds or 0.0) > JUST_SUCCEEDED
        if retries.outage_seconds is not None and (has_stopped_queue or has_stopped_name):
            outages.append(retries)
    return max(outages, key=lambda retries: retries.outage_seconds or 0.0, default=None)


def _is_endless(retries: Retries) -> bool:
    return any(
        retries.seconds >= threshold.seconds
        and retries.count >= threshold.count
        and len(retries.events) >= threshold.events
        for threshold in ENDLESS_RETRIES
    )


def needs_newer_code(reports: Sequence[FailureReport]) -> bool:
    """Returns whether any consumer of the queue has recently met an event that needs newer code."""
    return any(report.newer is not None and report.newer < NEWER_CODE_FOUND_AFTER for report in reports)


def find_constant_failures(reports: Sequence[FailureReport]) -> list[RecentFailure]:
    """Returns the latest failures, newest first, if the reports of a queue's consumers show that its handler fails
    for every event. Otherwise returns an empty list."""
    failures = failures_since_success(reports)
    if len(failures) >= MANY_FAILURES:
        return failures
    has_never_succeeded = all(report.consumed is None for report in reports)
    attempts = sum(failure.attempts for failure in failures)
    if has_never_succeeded and attempts >= MANY_FAILURES:
        return failures
    return []


def are_few_bad_events(reports: Sequence[FailureReport]) -> bool:
    """Returns whether the latest failures are only the remainder of a batch that has mostly succeeded. Retries run
    last, so its bad events fail in a row. But they are few, and had begun to fail by the time of the last success."""
    runs = [report.successes for report in reports if report.successes]
    if not runs:
        return False
    success_age = min(run.seconds for run in runs)
    failures = failures_since_success(reports)
    new_failures = [
        failure for failure in failures if failure.seconds + failure.lasted < success_age - JUST_SUCCEEDED
    ]
    if len(new_failures) >= MANY_FAILURES:
        return False
    # Each consumer may have tried the same events, so the counts cannot be added.
    failed_count = max(len(failures), *(report.failed_count for report in reports))
    success_count = max(run.count for run in runs if run.seconds <= success_age + WINDOW)
    if failed_count >= HIGH_FAILURE_SHARE * (success_count + failed_count):
        return False
    return failed_count < min(max(FEW_BAD_EVENTS, BAD_SHARE * success_count), MAX_BAD_EVENTS)


def failures_since_success(reports: Sequence[FailureReport]) -> list[RecentFailure]:
    """Returns the events that have failed since any consumer of the queue last succeeded, newest first."""
    success_age = seconds_since_success(reports)
    attempts: defaultdict[str, int] = defaultdict(int)
    last_failures: dict[str, RecentFailure] = {}
    failures = chain.from_iterable(report.latest for report in reports)
    for failure in sorted(failures, key=lambda failure: failure.seconds):
        is_gone = failure.fate == "retried" and failure.seconds >= failure.delay + FORGET_AFTER
        if failure.seconds < success_age and not is_gone:
            attempts[failure.event] += failure.attempts
            last_failures.setdefault(failure.event, failure)
    return [structs.replace(failure, attempts=attempts[event]) for event, failure in last_failures.items()]


def sum_recent_attempts(reports: Sequence[FailureReport]) -> RecentAttempts:
    """Adds up the recent attempts of a queue's consumers."""
    summaries = [report.recent for report in reports]
    return RecentAttempts(
        seconds=max((summary.seconds for summary in summaries), default=0.0),
        consumed=sum(summary.consumed for summary in summaries),
        failed=sum(summary.failed for summary in summaries),
        events=max((summary.events for summary in summaries), default=0),  # a retry may have run in another consumer
        errors=_most_frequent(summary.errors for summary in summaries),
        quiet=min((summary.quiet for summary in summaries), default=FORGET_AFTER),
        streak=min((summary.streak for summary in summaries if summary.failed), default=0),
        names=_most_frequent(summary.names for summary in summaries),
        steps=_most_frequent(summary.steps for summary in summaries),
    )


def is_often_failing(attempts: RecentAttempts) -> bool:
    """Returns whether a high share of attempts fail, for enough different events, while others succeed. Returns False
    once the handler has recovered."""
    if not attempts.consumed or attempts.streak >= RECOVERED_BY:
        return False
    if attempts.streak and attempts.quiet > RECOVERED_AFTER:
        return False
    is_high = attempts.failed >= HIGH_FAILURE_SHARE * (attempts.consumed + attempts.failed)
    return is_high and attempts.failed >= MIN_FAILURES and attempts.events >= MIN_EVENTS


def fails_intermittently(reports: Sequence[FailureReport]) -> bool:
    """Returns whether a handler fails often but has just succeeded, so that a few failures in a row are no outage."""
    return seconds_since_success(reports) < JUST_SUCCEEDED and is_often_failing(sum_recent_attempts(reports))


def _is_over(fault_age: float, success_age: float) -> bool:
    """Returns whether a fault that last occurred ``fault_age`` seconds ago is over. Time alone does not show that:
    the latest success, ``success_age`` seconds ago, must have followed it."""
    return fault_age > RECOVERED_AFTER and success_age < fault_age


def seconds_since(moment: float | None, now: float) -> float | None:
    if moment is None:
        return None
    return now - moment


def _most_frequent(counts: Iterable[Mapping[str, int]]) -> dict[str, int]:
    """Adds up the counts, and returns the ``MAX_ERRORS`` highest sums."""
    total: Counter[str] = sum(map(Counter, counts), Counter())
    return dict(total.most_common(MAX_ERRORS))
