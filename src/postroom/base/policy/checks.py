"""Decides the state of a queue, a consumer or an outbox from its metrics, for ``postroom check``."""

import enum
import math
from collections.abc import Collection, Sequence

from msgspec import Struct

from .culprits import find_failing_key
from .failures import (
    MANY_FAILURES,
    FailureReport,
    RecentFailure,
    are_few_bad_events,
    fails_intermittently,
    find_constant_failures,
    needs_newer_code,
)
from .report import (
    ConsumerReport,
    RunningEventReport,
    backlog,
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
TOLERATED_RUNS = 3  # how many mean run times, or intervals of a rate limit, may pass without progress


class Level(enum.IntEnum):
    """The exit status of a Nagios plugin."""

    OK = 0
    WARNING = 1
    CRITICAL = 2
    UNKNOWN = 3


SEVERITY = (Level.OK, Level.WARNING, Level.UNKNOWN, Level.CRITICAL)
"""From best to worst. UNKNOWN may be bad; CRITICAL is certainly bad."""


class CheckState(enum.StrEnum):
    """All states that a check can report. ``base/state_table.py`` has a row for each."""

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
    HELD_BACK = "held-back"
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
    SCHEDULE_WITHOUT_ZONE = "schedule-without-zone"
    FLOWS_WAITING = "flows-waiting"
    MEMORY_GROWS = "memory-grows"
    CUT_OFF = "cut-off"
    DISK_FULL = "disk-full"
    FILE_IN_RELEASE = "file-in-release"
    OPEN_TRANSACTION = "open-transaction"
    NO_WRITES = "no-writes"
    HARMFUL_POLICY = "harmful-policy"
    DELAYS_BLOCKED = "delays-blocked"


class CheckThresholds(Struct, frozen=True):
    """The thresholds of the checks. All times are in seconds.

    Attributes:
        burst: The estimated drain times from which a new backlog is a warning, and from which it is critical.
        steady: The same for a lasting backlog.
        steady_after: How long after the queue was last empty its backlog counts as lasting.
        stuck: How long events may wait while none finishes.
        dead: The number of dead letters that is tolerated.
        scales_to_zero: Whether the queue needs no consumer while it is idle.
    """

    burst: tuple[float, float] = (120.0, 240.0)
    steady: tuple[float, float] = (30.0, 60.0)
    steady_after: float = 300.0
    stuck: float = 180.0
    dead: int = 0
    scales_to_zero: bool = False


class QueueObservation(Struct, frozen=True):
    """The input of a check: the broker's counts for a queue, and its consumers' reports.

    Attributes:
        reports: The reports of the consumers that are not shutting down.
        stopping: The reports of those that are.
        delayed: The number of delayed events, or None if the broker does not know it.
        oldest: The age of the oldest ready event, or None if the broker does not know it.
        former: The stored failures of consumers that no longer answer.
        backlog_age: The seconds for which the stored metrics have shown ready events.
        gone: The ids of failed events that were looked for in the broker, and are no longer there.
        resumed: The seconds since the queue's last pause has ended, if that is known.
    """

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
    gone: Collection[str] = ()
    resumed: float = math.inf

    @property
    def failures(self) -> list[FailureReport]:
        current_failures = [report.failures for report in (*self.reports, *self.stopping)]
        return [*current_failures, *self.former]


class Judgement(Struct, frozen=True):
    """The result of a check. Depending on the state, ``seconds`` is the drain time or the time without progress."""

    level: Level
    state: CheckState
    seconds: float | None = None


def judge(observation: QueueObservation, thresholds: CheckThresholds) -> list[Judgement]:
    """Returns everything that is wrong with a queue, the worst first and each state once. The dead letters are a
    matter of their own, and come last."""
    by_state: dict[CheckState, Judgement] = {}
    for judgement in (
        _judge_failing_key(observation),
        judge_consumers(observation, thresholds),
        judge_backlog(observation, thresholds),
    ):
        if judgement is not None and judgement.level:
            by_state.setdefault(judgement.state, judgement)
    judgements = sorted(by_state.values(), key=lambda judgement: -SEVERITY.index(judgement.level))
    if observation.dead > thresholds.dead:
        judgements.append(Judgement(Level.WARNING, CheckState.DEAD_LETTERS))
    return judgements


def is_abandoned(ready: int, oldest: float | None, consumers: int, paused: bool) -> bool:
    """Returns whether old events wait in a queue that is not paused and has no consumer. ``oldest`` is the age of the
    oldest one. If the broker does not know it, every event counts as old."""
    if paused or consumers or ready <= 0:
        return False
    return oldest is None or oldest > ABANDONED_AFTER


def judge_backlog(observation: QueueObservation, thresholds: CheckThresholds) -> Judgement:
    """Judges whether the queue's backlog will be drained within ``thresholds``. A queue that is paused, failing,
    stuck or without consumers, or whose consumers do not answer, gets that state instead."""
    events = backlog(observation.ready, observation.reports)
    if observation.paused:
        level = Level.WARNING if events else Level.OK
        return Judgement(level, CheckState.PAUSED)
    if judgement := judge_failures(observation):
        return judgement
    if events == 0 or _is_held(observation) or _is_scaled_to_zero(observation, thresholds):
        return _judge_healthy(observation, 0.0)
    if _lacks_consumers(observation):
        judgement = _judge_unconsumed(observation)
        if judgement.state is CheckState.STARTING:
            return _judge_starting(observation, thresholds, judgement.seconds or 0.0)
        return judgement
    if not observation.reports:
        return Judgement(Level.UNKNOWN, CheckState.NO_ANSWER)
    return _judge_progress(observation, thresholds)


def _judge_progress(observation: QueueObservation, thresholds: CheckThresholds) -> Judgement:
    """Judges how quickly the consumers drain a backlog. At least one of them must have answered."""
    reports = observation.reports
    stalled_seconds = min(seconds_without_progress(reports), observation.resumed)
    if stalled_seconds > _stuck_threshold(reports, thresholds):
        return Judgement(Level.CRITICAL, CheckState.STUCK, stalled_seconds)
    drain_time = time_to_clear(observation.ready, reports)
    lacks_answers = count_answers(observation) < observation.consumers
    if drain_time is None:
        if lacks_answers:
            return Judgement(Level.UNKNOWN, CheckState.NO_ANSWER)
        return _judge_starting(observation, thresholds, stalled_seconds)

    if min(_backlog_age(observation), observation.resumed) > thresholds.steady_after:
        state = CheckState.BACKLOG_STEADY
        warning_time, critical_time = thresholds.steady
    else:
        state = CheckState.BACKLOG_BURST
        warning_time, critical_time = thresholds.burst
    if drain_time > critical_time:
        return Judgement(Level.CRITICAL, state, drain_time)
    if drain_time > warning_time:
        return Judgement(Level.WARNING, state, drain_time)

    if lacks_answers:
        return Judgement(Level.UNKNOWN, CheckState.NO_ANSWER, drain_time)
    has_limits = any(report.limited for report in reports)
    if stalled_seconds > CROWDED_OUT_AFTER and main_occupant(reports) and not has_limits:
        return Judgement(Level.WARNING, CheckState.LONG_RUNNING, stalled_seconds)
    return _judge_healthy(observation, drain_time)


def judge_consumers(observation: QueueObservation, thresholds: CheckThresholds) -> Judgement:
    """Judges whether the queue's consumers answer and make progress. Also warns of a pause, a long-running event and
    consumers of different projects. An idle consumer of an empty queue is fine."""
    if observation.paused:
        return Judgement(Level.WARNING, CheckState.PAUSED)
    if _is_scaled_to_zero(observation, thresholds):
        return judge_failures(observation) or _judge_healthy(observation)
    if _lacks_consumers(observation) and not _is_held(observation):
        return _judge_unconsumed(observation)
    if any(report.problem for report in observation.reports):
        return Judgement(Level.CRITICAL, CheckState.NOT_CONSUMING)
    if count_answers(observation) < observation.consumers:
        return Judgement(Level.CRITICAL, CheckState.NO_ANSWER)
    if judgement := judge_failures(observation):
        return judgement
    stalled_seconds = min(seconds_without_progress(observation.reports), observation.resumed)
    if backlog(observation.ready, observation.reports) and stalled_seconds > _stuck_threshold(
        observation.reports, thresholds
    ):
        return Judgement(Level.CRITICAL, CheckState.STUCK, stalled_seconds)
    event = longest_running([*observation.reports, *observation.stopping])
    if event is not None:
        mean = pooled_capacity(observation.reports).mean
        if event.seconds > long_running_threshold(event.limit, mean):
            return Judgement(Level.WARNING, CheckState.LONG_RUNNING, event.seconds)
    return _judge_healthy(observation)


def is_overlooked(observation: QueueObservation, thresholds: CheckThresholds) -> bool:
    """Returns whether the broker has events that could start, although every consumer finds the queue empty.
    ``judge_backlog`` and ``judge_consumers`` take that for progress. It may be true for a moment, so the caller must
    confirm it."""
    if observation.paused or observation.stopping or not 0 < observation.consumers <= len(observation.reports):
        return False
    if observation.oldest is not None and observation.oldest <= _stuck_threshold(observation.reports, thresholds):
        return False
    return backlog(observation.ready, observation.reports) > 0 and all(
        _finds_empty(report) for report in observation.reports
    )


def _finds_empty(report: ConsumerReport) -> bool:
    """Returns whether the consumer has a free slot, and knows of no event that waits or that others may wait for."""
    if report.held_for or report.orphans or report.busiest or report.in_hand >= report.slots:
        return False
    if report.limited is not None and (report.limited.put_off or report.in_hand):
        return False
    return report.emptied is not None and report.emptied < JUST_EMPTIED


def judge_failures(observation: QueueObservation) -> Judgement | None:
    """Returns FAILING if every event fails, unless the failures are those of one key or of a few bad events."""
    if find_failing_key(observation.failures) or are_few_bad_events(observation.failures):
        return None
    return _judge_constant_failures(observation)


def _judge_failing_key(observation: QueueObservation) -> Judgement | None:
    """Warns if only one key's events fail. That is judged apart, so that it hides nothing that other keys suffer."""
    if observation.paused or not find_failing_key(observation.failures):
        return None
    judgement = _judge_constant_failures(observation)
    return judgement and Judgement(Level.WARNING, judgement.state, judgement.seconds)


def _judge_constant_failures(observation: QueueObservation) -> Judgement | None:
    """Returns FAILING if the latest events have failed, unless they are gone or one has just succeeded. Fewer than
    ``MANY_FAILURES`` failed events only warn, because the events themselves may be bad."""
    failures = find_constant_failures(observation.failures)
    if are_gone(failures, observation) or fails_intermittently(observation.failures):
        return None
    level = Level.CRITICAL if len(failures) >= MANY_FAILURES else Level.WARNING
    return Judgement(level, CheckState.FAILING, failures[0].seconds)


def are_gone(failures: Sequence[RecentFailure], observation: QueueObservation) -> bool:
    """Returns whether none of these failed events is left, because somebody has dropped, purged or cancelled them."""
    return all(_is_gone(failure, observation) for failure in failures)


def _is_gone(failure: RecentFailure, observation: QueueObservation) -> bool:
    if failure.event in observation.gone:
        return True
    if observation.dead:
        return False
    if failure.fate == "retried":
        has_held_events = any(report.in_hand for report in observation.reports)
        return not observation.ready and not has_held_events and observation.delayed == 0
    return failure.fate == "buried"


def count_answers(observation: QueueObservation) -> int:
    """Returns how many consumers answered, including stopping ones, which RabbitMQ counts until they exit."""
    return len(observation.reports) + len(observation.stopping)


def longest_running(reports: Sequence[ConsumerReport]) -> RunningEventReport | None:
    """Returns the event that has been running longest, if any."""
    events: list[RunningEventReport] = []
    for report in reports:
        events += report.running
    return max(events, key=lambda event: event.seconds, default=None)


def long_running_threshold(limit: float | None, mean: float | None) -> float:
    """Returns the seconds after which an event counts as long-running: half of its time limit or, without a limit,
    the greater of an hour and three times the recent ``mean``."""
    if limit is not None:
        return limit / 2
    return max(LONG_RUNNING_AFTER, TOLERATED_RUNS * (mean or 0.0))


def judge_outbox(age: float | None, relays: int | None, late: tuple[float, float]) -> Judgement:
    """Judges whether an outbox has a relay, and whether events leave it promptly, however many there are. ``age`` is
    the seconds that the oldest has waited, or None if it is empty. ``relays`` is the number of running relays, or
    None if none is needed. ``late`` is the (warning, critical) threshold for ``age``."""
    warning_age, critical_age = late
    seconds = age or 0.0
    if relays == 0:
        level = Level.CRITICAL if seconds > warning_age else Level.WARNING
        return Judgement(level, CheckState.NO_RELAY, age)
    if seconds > warning_age:
        level = Level.CRITICAL if seconds > critical_age else Level.WARNING
        return Judgement(level, CheckState.OUTBOX_LATE, age)
    return Judgement(Level.OK, CheckState.FINE, age)


def is_unrelayed(age: float | None, relays: int | None) -> bool:
    """Returns whether events are stuck in an outbox because no relay runs. The arguments are those of
    ``judge_outbox``."""
    return relays == 0 and age is not None and age > UNRELAYED_AFTER


def seconds_without_progress(reports: Sequence[ConsumerReport]) -> float:
    """Returns the seconds since any of these consumers finished an event or found the queue empty. If none ever did,
    returns the longest uptime."""
    ages = [report.quiet for report in reports if report.quiet is not None]
    ages += [report.emptied for report in reports if report.emptied is not None]
    if ages:
        return min(ages)
    return max((report.up for report in reports), default=0.0)


def _stuck_threshold(reports: Sequence[ConsumerReport], thresholds: CheckThresholds) -> float:
    """Returns the seconds without a finished event after which the queue counts as stuck. Slow events and a low rate
    limit extend that time."""
    intervals = [report.limited.longest_interval for report in reports if report.limited]
    mean = pooled_capacity(reports).mean or 0.0
    usual_gap = max([mean, *intervals])
    return max(thresholds.stuck, TOLERATED_RUNS * usual_gap)


def _is_held(observation: QueueObservation) -> bool:
    """Returns whether the queue's consumers wait for the end of a ``Retry``'s hold. On RabbitMQ they have
    unsubscribed meanwhile."""
    return bool(observation.reports) and all(report.held_for for report in observation.reports)


def _lacks_consumers(observation: QueueObservation) -> bool:
    """Returns whether the queue has no consumer, or only consumers that are shutting down."""
    if observation.consumers == 0:
        return True
    return not observation.reports and len(observation.stopping) >= observation.consumers


def _is_scaled_to_zero(observation: QueueObservation, thresholds: CheckThresholds) -> bool:
    """Returns whether the queue is without consumers by design: it is idle, or its autoscaler still has time."""
    if not thresholds.scales_to_zero or observation.reports or not _lacks_consumers(observation):
        return False
    if not observation.ready:
        return True
    return observation.oldest is not None and observation.oldest < SCALE_UP_SECONDS


def _judge_healthy(observation: QueueObservation, seconds: float | None = None) -> Judgement:
    """Returns FINE, or a warning if events wait for newer code."""
    if needs_newer_code([report.failures for report in observation.reports]):
        return Judgement(Level.WARNING, CheckState.NEEDS_NEWER_CODE)
    return Judgement(Level.OK, CheckState.FINE, seconds)


def _judge_starting(observation: QueueObservation, thresholds: CheckThresholds, seconds: float) -> Judgement:
    """Judges a backlog whose consumers have finished nothing in their first ``seconds``. It is too early to call the
    queue stuck, but it may have been before a restart, which does not show that it works."""
    if any(report.limited and seconds < report.limited.longest_interval for report in observation.reports):
        return Judgement(Level.OK, CheckState.STARTING, seconds)  # Its rate may have allowed no start yet.
    longest_wait = min(observation.oldest or 0.0, observation.resumed)
    is_doubtful = seconds > UNPROVEN_AFTER or longest_wait > thresholds.stuck
    return Judgement(Level.WARNING if is_doubtful else Level.OK, CheckState.STARTING, seconds)


def _judge_unconsumed(observation: QueueObservation) -> Judgement:
    """Judges a queue without an active consumer: its consumers are broken, starting, stopping or absent."""
    if any(report.problem for report in observation.reports):
        return Judgement(Level.CRITICAL, CheckState.NOT_CONSUMING)
    if observation.reports:
        return Judgement(Level.OK, CheckState.STARTING, min(report.up for report in observation.reports))
    if observation.stopping:
        return Judgement(Level.WARNING, CheckState.STOPPING)
    return Judgement(Level.CRITICAL, CheckState.NO_CONSUMERS)


def _backlog_age(observation: QueueObservation) -> float:
    """Returns the seconds for which the queue is known not to have been empty."""
    times_since_empty = [report.emptied for report in observation.reports if report.emptied is not None]
    if times_since_empty:
        return min(times_since_empty)
    longest_uptime = max(report.up for report in observation.reports)
    return max(observation.backlog_age, longest_uptime)
