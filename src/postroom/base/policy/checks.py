"""Decides the state of a queue, a consumer or an outbox from its metrics, for ``postroom check``."""

import enum
from collections.abc import Sequence

from msgspec import Struct

from .failures import (
    MANY_FAILURES,
    FailureReport,
    RecentFailure,
    fails_intermittently,
    find_constant_failures,
    needs_newer_code,
)
from .report import (
    ConsumerReport,
    RunningEventReport,
    backlog,
    find_other_project,
    main_occupant,
    pooled_capacity,
    time_to_clear,
)

LONG_RUNNING_AFTER = 3600.0  # seconds that an event without a time limit may run before it causes a warning
ABANDONED_AFTER = 10.0  # seconds after which events without a consumer are a problem, although no handler is known
SCALE_UP_SECONDS = 60.0  # seconds for which an event may wait for the first consumer of a queue that scales to zero
UNPROVEN_AFTER = (
    60.0  # seconds after which new consumers that have finished none of the waiting events cause a warning
)
CROWDED_OUT_AFTER = 60.0  # seconds without progress after which a pool that other queues occupy causes a warning
JUST_EMPTIED = 1.5  # seconds; a consumer checks every second whether its queues are empty
UNRELAYED_AFTER = 60.0  # seconds after which an event should have left its outbox, which it normally does at once


class Level(enum.IntEnum):
    """The exit status of a Nagios plugin."""

    OK = 0
    WARNING = 1
    CRITICAL = 2
    UNKNOWN = 3


SEVERITY = (Level.OK, Level.WARNING, Level.UNKNOWN, Level.CRITICAL)
"""From best to worst. UNKNOWN may be bad; CRITICAL is certainly bad."""


class CheckState(enum.StrEnum):
    """All states that a check can report. ``cli/troubleshooting.md`` has an entry for each."""

    FINE = "fine"
    STARTING = "starting"
    STOPPING = "stopping"
    LONG_RUNNING = "long-running"
    SLOW = "slow"
    PAUSED = "paused"
    DEAD_LETTERS = "dead-letters"
    BACKLOG_BURST = "backlog-burst"
    BACKLOG_STEADY = "backlog-steady"
    STUCK = "stuck"
    FAILING = "failing"
    NEEDS_NEWER_CODE = "needs-newer-code"
    OLD_CODE = "old-code"
    NO_CONSUMERS = "no-consumers"
    NO_QUEUE = "no-queue"
    NOT_CONSUMING = "not-consuming"
    OTHER_PROJECT = "other-project"
    NO_ANSWER = "no-answer"
    NO_FIGURES = "no-figures"
    NO_BROKER = "no-broker"
    OUTBOX_LATE = "outbox-late"
    NO_RELAY = "no-relay"
    NO_DATABASE = "no-database"
    NO_TABLES = "no-tables"
    NO_LIVE_SERVER = "no-live-server"
    CANNOT_CHECK = "cannot-check"
    OLD_FILE = "old-file"
    UNDELIVERED_ALERT = "undelivered-alert"
    OFTEN_FAILING = "often-failing"
    RETRYING = "retrying"
    DROPPED = "dropped"
    OLD_PAUSE = "old-pause"
    OLD_KEY_PAUSE = "old-key-pause"
    UNUSED_LIMITS = "unused-limits"
    SCHEDULE_LATE = "schedule-late"
    SCHEDULE_BROKEN = "schedule-broken"
    FLOWS_WAITING = "flows-waiting"
    MEMORY_GROWS = "memory-grows"
    CUT_OFF = "cut-off"
    DISK_FULL = "disk-full"
    OPEN_TRANSACTION = "open-transaction"
    NO_WRITES = "no-writes"
    HARMFUL_POLICY = "harmful-policy"
    DELAYS_BLOCKED = "delays-blocked"


class CheckThresholds(Struct, frozen=True):
    """The thresholds of the checks. ``burst`` and ``steady`` are (warning, critical) for the estimated drain time, in
    seconds. ``burst`` applies if the queue was empty within ``steady_after`` seconds. ``stuck`` is the seconds for
    which events may wait without any finishing. ``dead`` is the number of dead letters that is tolerated.
    A queue that ``scales_to_zero`` needs no consumer while it is idle."""

    burst: tuple[float, float] = (120.0, 240.0)
    steady: tuple[float, float] = (30.0, 60.0)
    steady_after: float = 300.0
    stuck: float = 180.0
    dead: int = 0
    scales_to_zero: bool = False


class QueueObservation(Struct, frozen=True):
    """The input of a check: the broker's counts for a queue, and its consumers' reports. Reports of consumers that
    are shutting down are in ``stopping``. ``delayed`` and ``oldest`` are None if the broker does not know them.
    ``former`` has the stored failures of consumers that no longer answer, and ``backlog_age`` is the seconds for
    which the stored metrics have shown ready events."""

    ready: int
    consumers: int
    dead: int
    paused: bool
    reports: Sequence[ConsumerReport]
    stopping: Sequence[ConsumerReport] = ()
    delayed: int | None = None
    oldest: float | None = None
    former: Sequence[FailureReport] = ()
    backlog_age: float = 0.0

    @property
    def failures(self) -> list[FailureReport]:
        return [*(report.failures for report in (*self.reports, *self.stopping)), *self.former]


class Judgement(Struct, frozen=True):
    """The result of a check. Depending on the state, ``seconds`` is the drain time or the time without progress."""

    level: Level
    state: CheckState
    seconds: float | None = None


def judge(seen: QueueObservation, bounds: CheckThresholds) -> list[Judgement]:
    """Returns everything that is wrong with a queue, the worst first and each state once. The dead letters are a
    matter of their own, and come last."""
    found: dict[CheckState, Judgement] = {}
    for judgement in (judge_consumers(seen, bounds), judge_backlog(seen, bounds)):
        if judgement.level:
            found.setdefault(judgement.state, judgement)
    ordered = sorted(found.values(), key=lambda judgement: -SEVERITY.index(judgement.level))
    if seen.dead > bounds.dead:
        ordered.append(Judgement(Level.WARNING, CheckState.DEAD_LETTERS))
    return ordered


def is_abandoned(ready: int, oldest: float | None, consumers: int, paused: bool) -> bool:
    """Returns whether old events wait in a queue that is not paused and has no consumer. ``oldest`` is the age of the
    oldest one. If the broker does not know it, every event counts as old."""
    return ready > 0 and consumers == 0 and not paused and (oldest is None or oldest > ABANDONED_AFTER)


def judge_backlog(seen: QueueObservation, bounds: CheckThresholds) -> Judgement:
    """Judges whether the queue's backlog will be drained within ``bounds``. A queue that is paused, failing, stuck or
    without consumers, or whose consumers do not answer, gets that state instead."""
    events = backlog(seen.ready, seen.reports)
    if seen.paused:
        return Judgement(Level.WARNING if events else Level.OK, CheckState.PAUSED)
    if broken := judge_failures(seen):
        return broken
    if events == 0 or _is_held(seen) or _is_scaled_to_zero(seen, bounds):
        return _judge_healthy(seen, 0.0)
    if _lacks_consumers(seen):
        found = _judge_unconsumed(seen)
        return _judge_starting(seen, bounds, found.seconds or 0.0) if found.state is CheckState.STARTING else found
    if not seen.reports:
        return Judgement(Level.UNKNOWN, CheckState.NO_ANSWER)
    still = seconds_without_progress(seen.reports)
    if still > _stuck_threshold(seen.reports, bounds):
        return Judgement(Level.CRITICAL, CheckState.STUCK, still)
    seconds = time_to_clear(seen.ready, seen.reports)
    silent = count_answers(seen) < seen.consumers
    if seconds is None:
        return Judgement(Level.UNKNOWN, CheckState.NO_ANSWER) if silent else _judge_starting(seen, bounds, still)
    state, (warn, critical) = _backlog_thresholds(seen, bounds)
    if seconds > critical:
        return Judgement(Level.CRITICAL, state, seconds)
    if seconds > warn:
        return Judgement(Level.WARNING, state, seconds)
    if silent:
        return Judgement(Level.UNKNOWN, CheckState.NO_ANSWER, seconds)
    if (
        still > CROWDED_OUT_AFTER
        and main_occupant(seen.reports)
        and not any(report.limited for report in seen.reports)
    ):
        return Judgement(Level.WARNING, CheckState.LONG_RUNNING, still)
    return _judge_healthy(seen, seconds)


def judge_consumers(seen: QueueObservation, bounds: CheckThresholds) -> Judgement:
    """Judges whether the queue's consumers answer and make progress. Also warns of a pause, a long-running event and
    consumers of different projects. An idle consumer of an empty queue is fine."""
    if seen.paused:
        return Judgement(Level.WARNING, CheckState.PAUSED)
    if _is_scaled_to_zero(seen, bounds):
        return judge_failures(seen) or _judge_healthy(seen)
    if _lacks_consumers(seen) and not _is_held(seen):
        return _judge_unconsumed(seen)
    if any(report.problem for report in seen.reports):
        return Judgement(Level.CRITICAL, CheckState.NOT_CONSUMING)
    if count_answers(seen) < seen.consumers:
        return Judgement(Level.CRITICAL, CheckState.NO_ANSWER)
    if broken := judge_failures(seen):
        return broken
    still = seconds_without_progress(seen.reports)
    if backlog(seen.ready, seen.reports) and still > _stuck_threshold(seen.reports, bounds):
        return Judgement(Level.CRITICAL, CheckState.STUCK, still)
    running = longest_running([*seen.reports, *seen.stopping])
    if running is not None and running.seconds > long_running_threshold(
        running.limit, pooled_capacity(seen.reports)[0]
    ):
        return Judgement(Level.WARNING, CheckState.LONG_RUNNING, running.seconds)
    if any(find_other_project(seen.reports, report.project) for report in seen.reports):
        return Judgement(Level.WARNING, CheckState.OTHER_PROJECT)
    return _judge_healthy(seen)


def is_overlooked(seen: QueueObservation, bounds: CheckThresholds) -> bool:
    """Returns whether the broker has events that could start, although every consumer finds the queue empty.
    ``judge_backlog`` and ``judge_consumers`` take that for progress. It may be true for a moment, so the caller must
    confirm it."""
    if seen.paused or seen.stopping or not 0 < seen.consumers <= len(seen.reports):
        return False
    if seen.oldest is not None and seen.oldest <= _stuck_threshold(seen.reports, bounds):
        return False
    return backlog(seen.ready, seen.reports) > 0 and all(_finds_empty(report) for report in seen.reports)


def _finds_empty(report: ConsumerReport) -> bool:
    """Returns whether the consumer has a free slot, and knows of no event that waits or that others may wait for."""
    if report.held_for or report.orphans or report.busiest or report.in_hand >= report.slots:
        return False
    if report.limited is not None and (report.limited.put_off or report.in_hand):
        return False
    return report.emptied is not None and report.emptied < JUST_EMPTIED


def judge_failures(seen: QueueObservation) -> Judgement | None:
    """Returns FAILING if every event fails, unless the failed events are gone or one has just succeeded. Fewer than
    ``MANY_FAILURES`` failed events only warn, because the events themselves may be bad."""
    failures = find_constant_failures(seen.failures)
    if are_gone(failures, seen) or fails_intermittently(seen.failures):
        return None
    return Judgement(
        Level.CRITICAL if len(failures) >= MANY_FAILURES else Level.WARNING, CheckState.FAILING, failures[0].seconds
    )


def are_gone(failures: Sequence[RecentFailure], seen: QueueObservation) -> bool:
    """Returns whether none of these failed events is left, because somebody has dropped, purged or cancelled them."""
    held = sum(report.in_hand for report in seen.reports)
    is_empty = not (seen.dead or seen.ready or held)
    return all(
        not seen.dead if failure.fate == "buried" else failure.fate == "retried" and is_empty and seen.delayed == 0
        for failure in failures
    )


def count_answers(seen: QueueObservation) -> int:
    """Returns how many consumers answered, including stopping ones, which RabbitMQ counts until they exit."""
    return len(seen.reports) + len(seen.stopping)


def longest_running(reports: Sequence[ConsumerReport]) -> RunningEventReport | None:
    """Returns the event that has been running longest, if any."""
    running = [each for report in reports for each in report.running]
    return max(running, key=lambda event: event.seconds, default=None)


def long_running_threshold(limit: float | None, mean: float | None) -> float:
    """Returns the seconds after which an event counts as long-running: half of its time limit or, without a limit,
    the greater of an hour and three times the recent ``mean``."""
    return max(LONG_RUNNING_AFTER, 3 * (mean or 0.0)) if limit is None else limit / 2


def judge_outbox(age: float | None, relays: int | None, late: tuple[float, float]) -> Judgement:
    """Judges whether an outbox has a relay, and whether events leave it promptly, however many there are. ``age`` is
    the seconds that the oldest has waited, or None if it is empty. ``relays`` is the number of running relays, or
    None if none is needed. ``late`` is the (warning, critical) threshold for ``age``."""
    warn, critical = late
    waited = age or 0.0
    if relays == 0:
        return Judgement(Level.CRITICAL if waited > warn else Level.WARNING, CheckState.NO_RELAY, age)
    if waited > warn:
        return Judgement(Level.CRITICAL if waited > critical else Level.WARNING, CheckState.OUTBOX_LATE, age)
    return Judgement(Level.OK, CheckState.FINE, age)


def is_unrelayed(age: float | None, relays: int | None) -> bool:
    """Returns whether events are stuck in an outbox because no relay runs. The arguments are those of
    ``judge_outbox``."""
    return relays == 0 and age is not None and age > UNRELAYED_AFTER


def seconds_without_progress(reports: Sequence[ConsumerReport]) -> float:
    """Returns the seconds since any of these consumers finished an event or found the queue empty. If none ever did,
    returns the longest uptime."""
    moved = [age for report in reports for age in (report.quiet, report.emptied) if age is not None]
    return min(moved) if moved else max((report.up for report in reports), default=0.0)


def _stuck_threshold(reports: Sequence[ConsumerReport], bounds: CheckThresholds) -> float:
    """Returns the seconds without a finished event after which the queue counts as stuck. Slow events and a low rate
    limit extend that time."""
    intervals = [report.limited.interval for report in reports if report.limited]
    return max(bounds.stuck, 3 * (pooled_capacity(reports)[0] or 0.0), 3 * max(intervals, default=0.0))


def _is_held(seen: QueueObservation) -> bool:
    """Returns whether the queue's consumers wait for the end of a ``Retry``'s hold. On RabbitMQ they have
    unsubscribed meanwhile."""
    return bool(seen.reports) and all(report.held_for for report in seen.reports)


def _lacks_consumers(seen: QueueObservation) -> bool:
    """Returns whether the queue has no consumer, or only consumers that are shutting down."""
    return seen.consumers == 0 or (not seen.reports and len(seen.stopping) >= seen.consumers)


def _is_scaled_to_zero(seen: QueueObservation, bounds: CheckThresholds) -> bool:
    """Returns whether the queue is without consumers by design: it is idle, or its autoscaler still has time."""
    is_early = not seen.ready or (seen.oldest is not None and seen.oldest < SCALE_UP_SECONDS)
    return bounds.scales_to_zero and _lacks_consumers(seen) and not seen.reports and is_early


def _judge_healthy(seen: QueueObservation, seconds: float | None = None) -> Judgement:
    """Returns FINE, or a warning if events wait for newer code."""
    if needs_newer_code([report.failures for report in seen.reports]):
        return Judgement(Level.WARNING, CheckState.NEEDS_NEWER_CODE)
    return Judgement(Level.OK, CheckState.FINE, seconds)


def _judge_starting(seen: QueueObservation, bounds: CheckThresholds, seconds: float) -> Judgement:
    """Judges a backlog whose consumers have finished nothing in their first ``seconds``. It is too early to call the
    queue stuck, but it may have been before a restart, which does not show that it works."""
    if any(report.limited and seconds < report.limited.interval for report in seen.reports):
        return Judgement(Level.OK, CheckState.STARTING, seconds)  # Its rate may have allowed no start yet.
    is_doubtful = seconds > UNPROVEN_AFTER or (seen.oldest or 0.0) > bounds.stuck
    return Judgement(Level.WARNING if is_doubtful else Level.OK, CheckState.STARTING, seconds)


def _judge_unconsumed(seen: QueueObservation) -> Judgement:
    """Judges a queue without an active consumer: its consumers are broken, starting, stopping or absent."""
    if any(report.problem for report in seen.reports):
        return Judgement(Level.CRITICAL, CheckState.NOT_CONSUMING)
    if seen.reports:
        return Judgement(Level.OK, CheckState.STARTING, min(report.up for report in seen.reports))
    if seen.stopping:
        return Judgement(Level.WARNING, CheckState.STOPPING)
    return Judgement(Level.CRITICAL, CheckState.NO_CONSUMERS)


def _backlog_thresholds(seen: QueueObservation, bounds: CheckThresholds) -> tuple[CheckState, tuple[float, float]]:
    emptied = [report.emptied for report in seen.reports if report.emptied is not None]
    since = min(emptied) if emptied else max(seen.backlog_age, *(report.up for report in seen.reports))
    if since > bounds.steady_after:
        return CheckState.BACKLOG_STEADY, bounds.steady
    return CheckState.BACKLOG_BURST, bounds.burst
