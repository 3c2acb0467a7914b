"""Decides whether a failed event is acknowledged, retried or buried, and which error a request's caller gets."""

import math
from enum import StrEnum

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reply import Reply, error_reply
from postroom.base.wire.steps import StepReport

from .blame import ExitCause, ExitKind
from .retry import MAX_BACKOFF, NEWER_CODE_TIMEOUT, Backoff, backoff, listed_delay, newer_code_delay
from .retry_plan import RetryPlan
from .retry_rule import RetryRule

BURIAL_BACKOFF = (5.0, 600.0)  # the least and the most seconds for which a postponed burial waits
MAX_TRACEBACK_LENGTH = 4096  # characters in the headers of a retried event; a dead letter keeps more


class AckVerdict(Struct, frozen=True):
    """The verdict to acknowledge the event, which removes it from its queue."""


class RescheduleVerdict(Struct, frozen=True):
    """The verdict to replace the event by a copy with these headers, due in ``delay`` seconds."""

    headers: Headers
    delay: float


class BuryVerdict(Struct, frozen=True):
    """The verdict to make the event a dead letter with these headers."""

    headers: Headers


Verdict = AckVerdict | RescheduleVerdict | BuryVerdict


class RetryOptions(Struct, frozen=True):
    """A queue's retry options: see ``Queue``. ``in_place`` is true for an ordered event, which is retried without
    leaving its position, while later events of its key wait. With ``in_lines`` it waits in the broker, and otherwise
    in its consumer. See ``QueuePolicy`` for ``handles_last_crash``."""

    max_attempts: int
    backoff: Backoff
    max_crashes: int
    in_place: bool = False
    handles_last_crash: bool = False
    in_lines: bool = False
    until_next_run: float = math.inf
    """The seconds until the next time of a schedule that waits for the event. No backoff is longer."""
    retry_for: float | None = None

    @property
    def plan(self) -> RetryPlan:
        return RetryPlan(self.max_attempts, self.backoff, self.retry_for)


class Moment(Struct, frozen=True):
    """The time (in seconds since the epoch), host and random number (``chance``, in [0, 1)) for a verdict."""

    now: float
    host: str
    chance: float


class FailureKind(StrEnum):
    """Why an event was not consumed, and what follows::

        kind         cause                                counts as an attempt   the event is
        FAILED       the handler raised an exception      yes                    retried with backoff, then buried
        RETRY        the handler raised Retry             if it sets a limit     retried after the given delay
        BURY         the handler raised Bury              yes                    buried
        UNDECODABLE  the payload cannot be decoded        no                     buried
        NEWER        a newer payload, or NeedsNewerCode   no                     retried for a day, then buried
        DROP         Drop, or a rule with drop=True       no                     acknowledged
        REPUBLISHED  the handler published its own retry  no                     acknowledged
        CANCELLED    it was cancelled while it ran        no                     acknowledged
        EXPIRED      its deadline passed before it ran    no                     acknowledged
        UNCOSTED     it has no cost for its cost_rate     no                     put back with its cost

    A request is retried or buried only after RETRY or BURY. Otherwise it is acknowledged, and the error is its reply.
    The capitalised value of a kind appears as the name of an error in replies and in ``StepFailed``.
    """

    FAILED = "failed"
    RETRY = "retry"
    BURY = "bury"
    UNDECODABLE = "undecodable"
    NEWER = "newer"
    DROP = "drop"
    REPUBLISHED = "republished"
    CANCELLED = "cancelled"
    EXPIRED = "expired"
    UNCOSTED = "uncosted"

    @property
    def discards(self) -> bool:
        """Whether the event is acknowledged without a result and without a dead letter."""
        return self in (FailureKind.DROP, FailureKind.REPUBLISHED, FailureKind.CANCELLED, FailureKind.EXPIRED)


class UnrecordedEnding(StrEnum):
    """The values of the header ``UNRECORDED``: how an event has ended that its extensions do not know of yet."""

    FAILED = "failed"
    CANCELLED = "cancelled"
    DISCARDED = "discarded"
    """The event was cancelled, and leaves no dead letter."""
    REPLACED = "replaced"
    """Another event does its work, and it leaves no dead letter."""


class FailedAttempt(Struct):
    """An attempt that did not consume its event.

    Attributes:
        after: The delay that ``Retry`` asked for, in seconds.
        seconds: The attempt's run time.
        max_attempts: Overrides the queue's option. It comes from the signal, or from the rule for this exception.
        backoff: Overrides the queue's option in the same way.
        checkpointed: Whether the attempt has stored progress, so that earlier failures no longer count.
        steps: The report of the steps, if the event belongs to a flow or to one of its steps.
        outage_seconds: For how long the service has been out, if the handler raised ``Outage``.
        retry_for: Overrides the queue's option, like ``max_attempts``.
        is_refused: Whether it is buried without a call of its handler, because its context is gone.
        is_unconfirmed: Whether the handler raised ``UnconfirmedRetry``.
    """

    kind: FailureKind
    info: ErrorInfo
    traceback: str
    after: float
    seconds: float
    max_attempts: int | None = None
    backoff: Backoff | None = None
    checkpointed: bool = False
    steps: StepReport | None = None
    outage_seconds: float | None = None
    retry_for: float | None = None
    is_refused: bool = False
    is_unconfirmed: bool = False

    @property
    def rule(self) -> RetryRule:
        """The options of the queue that this failure overrides."""
        return RetryRule(self.max_attempts, self.backoff, retry_for=self.retry_for)

    @property
    def is_uncounted_retry(self) -> bool:
        return self.kind is FailureKind.RETRY and self.max_attempts is None and self.retry_for is None

    def add_defaults(self, defaults: RetryRule) -> None:
        """Takes those options of ``defaults`` that the failure does not override itself."""
        rule = self.rule.with_defaults(defaults)
        self.max_attempts, self.backoff, self.retry_for = rule.max_attempts, rule.backoff, rule.retry_for

    @property
    def error(self) -> str:
        return str(self.info)

    @property
    def step(self) -> str:
        return "" if self.steps is None else self.steps.step


def is_acknowledged(message: Message, failure: FailedAttempt, now: float) -> bool:
    """Returns whether a failed event is neither retried nor buried. A request's error is its reply."""
    if failure.kind.discards:
        return True
    if h.REPLY_TO not in message.headers:
        return False
    if failure.kind is FailureKind.RETRY:
        deadline = h.moment(message.headers, h.DEADLINE) or math.inf
        return now + failure.after >= deadline
    return failure.kind is not FailureKind.BURY


def after_failure(message: Message, failure: FailedAttempt, options: RetryOptions, moment: Moment) -> Verdict:
    """Returns the verdict for an event whose attempt has failed. ``FailureKind`` has the rules."""
    if failure.checkpointed:
        message = Message(message.id, b"", h.without_past(message.headers), message.published)
    if is_acknowledged(message, failure, moment.now):
        return AckVerdict()
    if failure.is_uncounted_retry:
        return _after_uncounted_retry(message, failure, options, moment)
    if failure.kind is FailureKind.NEWER:
        return _wait_for_newer_code(message, failure.error, options, moment)
    headers = {name: value for name, value in message.headers.items() if name != h.FAILED_STEP}
    if failure.step:
        headers[h.FAILED_STEP] = failure.step
    if failure.kind is FailureKind.UNDECODABLE:
        return make_burial(headers, f"its payload does not fit the queue: {failure.error}", "", moment)
    if failure.is_refused:
        return make_burial(headers, failure.error, "", moment)
    attempts = h.number(headers, h.ATTEMPTS) + 1
    if failure.kind is FailureKind.BURY:
        headers = h.rescheduled(headers, attempts=attempts)
        return make_burial(headers, f"the handler buried it: {failure.error}", failure.traceback, moment)

    first_failed = h.moment(headers, h.FIRST_FAILED) or moment.now
    headers = _remove_obsolete(
        h.rescheduled(headers, attempts=attempts, first_failed=first_failed, last_error=failure.error)
    )
    headers[h.TRACEBACK] = h.without_middle(failure.traceback, MAX_TRACEBACK_LENGTH)
    if failure.is_unconfirmed:
        headers[h.UNCONFIRMED] = h.number(headers, h.UNCONFIRMED) + 1
    plan = options.plan.with_rule(failure.rule)
    if plan.is_last_attempt(message.headers):
        if attempts > 1:
            reason = f"all {attempts} attempts failed, the last with {failure.error}"
        else:
            reason = f"it failed: {failure.error}"
        return make_burial(headers, reason, failure.traceback, moment)
    if failure.kind is FailureKind.RETRY:
        # The delay is not cut at the end of ``retry_for``, because a service may have asked for it.
        if plan.retry_for is not None:
            headers[h.RETRY_DUE] = moment.now + failure.after
        return _retry(message, headers, failure.after, options)
    return _retry_with_backoff(message, headers, plan, options, moment)


def after_pause(message: Message, failure: FailedAttempt, options: RetryOptions, moment: Moment) -> Verdict:
    """Returns the verdict for an event that a pause has kept from going on. It is postponed, but that is no retry."""
    headers = h.without_past(message.headers) if failure.checkpointed else message.headers
    if is_acknowledged(message, failure, moment.now):
        return AckVerdict()
    new_headers = _remove_obsolete(h.rescheduled(headers))
    new_headers[h.PAUSED] = h.number(headers, h.PAUSED) + 1
    return _retry(message, new_headers, failure.after, options)


def _retry_with_backoff(
    message: Message, headers: Headers, plan: RetryPlan, options: RetryOptions, moment: Moment
) -> Verdict:
    """Returns the verdict to retry an event whose ``headers`` count its failure already. A retry that would come
    after the end of ``retry_for`` comes at that end, and is the last."""
    attempts = h.number(headers, h.ATTEMPTS)
    if isinstance(plan.backoff, tuple):
        delay = listed_delay(attempts, plan.backoff, moment.chance)
    else:
        delay = backoff(attempts, plan.backoff, moment.chance, max(MAX_BACKOFF, plan.backoff))
    delay = min(delay, options.until_next_run)
    if plan.retry_for is not None:
        period_end = (h.moment(headers, h.FIRST_FAILED) or moment.now) + plan.retry_for
        due = max(moment.now, min(moment.now + delay, period_end))
        headers[h.RETRY_DUE] = due
        delay = due - moment.now
    return _retry(message, headers, delay, options)


def _after_uncounted_retry(
    message: Message, failure: FailedAttempt, options: RetryOptions, moment: Moment
) -> Verdict:
    """Returns the verdict for a ``Retry`` without a limit, which does not count as an attempt."""
    retries = h.number(message.headers, h.RETRIES) + 1
    headers = h.rescheduled(message.headers, retries=retries)
    has_failed_before = h.number(message.headers, h.ATTEMPTS) != 0
    # The reason for the retry must not hide the error of a real failure.
    if failure.steps is None and not has_failed_before:
        headers[h.LAST_ERROR] = failure.error
    if failure.outage_seconds is not None:
        headers.setdefault(h.FIRST_FAILED, moment.now)
    return _retry(message, _remove_obsolete(headers), failure.after, options)


def newer_code_reason(headers: Headers, known_version: int | None) -> str:
    """Returns why only newer code can read an event, or an empty string. ``known_version`` is the version of its
    payload that this code has, or None if it lacks the event's job."""
    if known_version is None:
        return f"this worker does not know the job {h.name_of(headers)!r}"
    # Even if the payload can be decoded, it may have a new field or another meaning.
    version = h.number(headers, h.VERSION, 1)
    if version > known_version:
        return f"its payload has version {version}, and this worker knows version {known_version}"
    return ""


def _wait_for_newer_code(message: Message, error: str, options: RetryOptions, moment: Moment) -> Verdict:
    """Postpones an event that needs newer code, without counting an attempt. Buries it after a day."""
    waiting_since = h.moment(message.headers, h.NEWER_SINCE) or moment.now
    waited_seconds = max(0.0, moment.now - waiting_since)
    headers = _remove_obsolete(h.rescheduled(message.headers, last_error=f"waits for newer code: {error}"))
    headers.pop(h.TRACEBACK, None)
    headers.pop(h.FAILED_STEP, None)
    if waited_seconds >= NEWER_CODE_TIMEOUT:
        return make_burial(headers, f"no worker with newer code came within a day: {error}", "", moment)
    headers[h.NEWER_SINCE] = waiting_since
    return _retry(message, headers, newer_code_delay(waited_seconds, moment.chance), options)


def _retry(message: Message, headers: Headers, delay: float, options: RetryOptions) -> Verdict:
    """Returns the verdict to retry the event with these headers after ``delay`` seconds. An ordered event that its
    consumer holds meanwhile keeps its generation."""
    if not options.in_place or options.in_lines:
        return RescheduleVerdict(headers, delay)
    return RescheduleVerdict(_keep_generation(message, headers), delay)


def _remove_obsolete(headers: Headers) -> Headers:
    """Removes the headers that an outcome makes obsolete."""
    headers.pop(h.EXHAUSTED, None)
    headers.pop(h.PAUSED, None)
    headers.pop(h.SUSPECT, None)
    headers.pop(h.NEEDS_WORKER, None)
    headers.pop(h.NEWER_SINCE, None)
    return headers


def after_crash(message: Message, cause: ExitCause, options: RetryOptions, moment: Moment) -> Verdict:
    """Returns the verdict for an event that killed its executor: a retry with backoff, or a burial at ``max_crashes``
    or after its last attempt. A crash also counts as a failed attempt. A kill at the time limit is a timeout like any
    other, which ``max_crashes`` does not limit."""
    attempts = h.number(message.headers, h.ATTEMPTS) + 1
    lost_executors = h.number(message.headers, h.CRASHES) + 1
    first_failed = h.moment(message.headers, h.FIRST_FAILED) or moment.now
    error = cause.describe()
    headers = h.rescheduled(
        message.headers, attempts=attempts, crashes=lost_executors, first_failed=first_failed, last_error=error
    )
    headers = _remove_obsolete(headers)  # From now on, its crashes mark the event as a suspect.
    headers.pop(h.TRACEBACK, None)
    headers.pop(h.FAILED_STEP, None)
    headers[h.LAST_CRASH] = attempts
    if cause.kind is ExitKind.CONSUMER_DIED:
        headers[h.NEEDS_WORKER] = True
    is_timeout = cause.kind is ExitKind.TIME_LIMIT
    if is_timeout:
        headers[h.LAST_TIMEOUT] = attempts
        headers[h.TIMEOUT_KILLS] = h.number(message.headers, h.TIMEOUT_KILLS) + 1

    crashes = lost_executors - h.number(headers, h.TIMEOUT_KILLS)
    if crashes >= options.max_crashes and not is_timeout:
        exhausted_limit = "max_crashes"
        executors = "1 executor" if crashes == 1 else f"{crashes} executors"
        reason = f"it killed {executors}; {cause.describe('the last')}"
    elif exhausted_limit := options.plan.exhausted_limit(message.headers):
        reason = f"all {attempts} attempts failed; in the last {error}" if attempts > 1 else error
    else:
        return _retry_with_backoff(message, headers, options.plan, options, moment)

    # A job that a flow has called reports its last crash to the flow.
    reports_last_crash = options.handles_last_crash or h.STEP_OPTIONS in message.headers
    if reports_last_crash and h.EXHAUSTED not in message.headers:
        return RescheduleVerdict(headers | {h.EXHAUSTED: exhausted_limit}, 0.0)
    return make_burial(headers, reason, "", moment)


def _keep_generation(message: Message, headers: Headers) -> Headers:
    """Resets the generation in the new headers to that of the message, and returns them."""
    if h.GENERATION in message.headers:
        headers[h.GENERATION] = message.headers[h.GENERATION]
    else:
        headers.pop(h.GENERATION, None)
    return headers


def bury_oversized(message: Message, max_bytes: int, moment: Moment) -> Verdict:
    """Returns the verdict that buries an event because its body has more than ``max_bytes``."""
    size = len(message.body)
    return make_burial(message.headers, f"it is {size} bytes, the queue's max_bytes is {max_bytes}", "", moment)


def mark_suspect(message: Message) -> RescheduleVerdict:
    """Returns the verdict that marks an event as a suspect, so that it runs in isolation. No attempt is counted."""
    return RescheduleVerdict(h.rescheduled(message.headers, suspect=True), 0.0)


def make_burial(headers: Headers, reason: str, traceback: str, moment: Moment) -> BuryVerdict:
    """Returns the verdict that buries an event, with the reason, traceback, time and host in its headers."""
    kept_headers = h.without_request(headers)
    return BuryVerdict(
        h.rescheduled(kept_headers, died=moment.now, reason=reason, traceback=traceback, host=moment.host)
    )


def mark_unrecorded(burial: BuryVerdict, ending: UnrecordedEnding) -> BuryVerdict:
    """Returns the burial of an event whose extension must first record the ``ending``."""
    return BuryVerdict(burial.headers | {h.UNRECORDED: ending.value})


def cancellation_headers(headers: Headers, now: float) -> Headers:
    """Returns the headers with which a consumer records that an event was cancelled, instead of running it."""
    ending: Headers = {h.DIED: now, h.REASON: "it was cancelled", h.UNRECORDED: UnrecordedEnding.DISCARDED.value}
    return {**headers, **ending, h.BURYING: True}


def after_recording(burial: BuryVerdict) -> AckVerdict | BuryVerdict:
    """Returns what is left to do of an ``mark_unrecorded`` burial, once the ending has been recorded."""
    if burial.headers[h.UNRECORDED] in (UnrecordedEnding.DISCARDED, UnrecordedEnding.REPLACED):
        return AckVerdict()
    return BuryVerdict({name: value for name, value in burial.headers.items() if name != h.UNRECORDED})


def postpone_burial(burial: BuryVerdict, now: float) -> RescheduleVerdict:
    """Returns the verdict that reschedules an event whose burial could not be recorded, marked as ``BURYING``. The
    delay is the time since the first try, within ``BURIAL_BACKOFF``."""
    first_try = h.moment(burial.headers, h.DIED) or now
    min_delay, max_delay = BURIAL_BACKOFF
    delay = min(max(min_delay, now - first_try), max_delay)
    return RescheduleVerdict(h.rescheduled(burial.headers, burying=True), delay)


def resume_burial(headers: Headers) -> BuryVerdict:
    """Returns the verdict that buries an event which has returned after ``postpone_burial``."""
    return BuryVerdict({name: value for name, value in headers.items() if name != h.BURYING})


# Requests


def reply_to_failure(kind: FailureKind, error: ErrorInfo, verdict: Verdict) -> Reply | None:
    """Returns the error reply for a failed request, or None if it will be retried or its caller has given up."""
    if isinstance(verdict, RescheduleVerdict) or kind is FailureKind.EXPIRED:
        return None
    if kind is FailureKind.FAILED:
        return error_reply(error.type, error.message)
    if kind in (FailureKind.UNDECODABLE, FailureKind.NEWER):
        return error_reply("BadBody", str(error))
    return error_reply(kind.capitalize(), str(error))


def reply_to_burial(name: str, verdict: Verdict) -> Reply | None:
    """Returns an error reply with this ``name`` and the burial's reason, or None if the verdict is no burial."""
    if not isinstance(verdict, BuryVerdict):
        return None
    return error_reply(name, h.text(verdict.headers, h.REASON))
