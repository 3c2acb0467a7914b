"""The exceptions by which a handler decides what happens to its event, and those that interrupt a handler."""

from typing import Literal

from .system.durations import DURATION_FORMS, Duration, in_seconds

MAX_RETRY_DELAY = 365 * 86400  # seconds


class Signal(Exception):
    """The base class of the exceptions that a handler raises on purpose. ``reason`` is a text for people."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)


class Retry(Signal):
    """Runs the job again later.

    Args:
        reason: Why the job must wait.
        after: The delay, up to a year.
        max_attempts: If given, the retry counts as a failed attempt, and the job becomes a dead letter after this
            many. Without it and ``retry_for``, no attempt is counted.
        retry_for: If given, the retry counts as a failed attempt, and the first retry that is due this long after the
            job's first failure is the last. Give up to a year.
        hold: Whether the other jobs of its key wait for ``after`` too, on all workers. The key is that of
            ``limit_by`` or ``fair_by``, or else of ``order_by`` or ``unique_by``. A job without a key holds its
            whole queue, and so does ``hold="queue"``. Running jobs go on, and the hold also applies if this attempt
            was the last.
    """

    max_attempts: int | None = None  # here too, because a subclass may set only ``after``
    retry_for: float | None = None
    hold: bool | Literal["queue"] = False

    def __init__(
        self,
        reason: str = "",
        *,
        after: Duration,
        max_attempts: int | None = None,
        retry_for: Duration | None = None,
        hold: bool | Literal["queue"] = False,
    ) -> None:
        seconds = in_seconds(after)
        if seconds is None or not 0 <= seconds <= MAX_RETRY_DELAY:
            raise ValueError(f"Retry(after={after!r}): give {DURATION_FORMS}, from 0 to a year")
        if max_attempts is not None and max_attempts < 1:
            raise ValueError(f"Retry(max_attempts={max_attempts!r}): it must be at least 1")
        period = in_seconds(retry_for)
        if retry_for is not None and (period is None or not 0 < period <= MAX_RETRY_DELAY):
            raise ValueError(f"Retry(retry_for={retry_for!r}): give {DURATION_FORMS}, above 0 and up to a year")
        if isinstance(hold, str) and hold != "queue":
            raise ValueError(
                f'Retry(hold={hold!r}): give True for the key of the job, or "queue" for its whole queue'
            )
        super().__init__(reason or f"the job asked for a retry in {seconds:g} s")
        self.after = seconds
        self.max_attempts = max_attempts
        self.retry_for = period
        self.hold = hold


class Outage(Retry):
    """A ``Retry`` because a service refuses all jobs, so that no single one is to blame. The list of problems shows
    its reason within seconds, until a job of the same name succeeds. It counts as no attempt, but it sets
    ``first_failed``. A test's ``drain`` treats it as the error that it was raised from.

    Args:
        reason: What the service has answered.
        after: As for ``Retry``.
        lasted: For how long the outage has lasted.
        hold: As for ``Retry``.
    """

    def __init__(self, reason: str, *, after: Duration, lasted: Duration, hold: bool = False) -> None:
        super().__init__(reason, after=after, hold=hold)
        seconds = in_seconds(lasted)
        if seconds is None:
            raise ValueError(f"Outage(lasted={lasted!r}): give {DURATION_FORMS}")
        self.lasted = seconds


class UnconfirmedRetry(Retry):
    """A ``Retry`` after an attempt that may have had its effect. The header ``UNCONFIRMED`` counts these."""


class Paused(Retry):
    """Postpones a flow's step that a pause keeps from starting."""


class Bury(Signal):
    """Makes the job a dead letter at once, because no retry can help. It counts as an attempt.

    Args:
        reason: The text that is stored with the dead letter.
    """


class Drop(Signal):
    """Discards the job, which is not retried.

    Args:
        reason: The text that is logged.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason or "the job raised Drop")


class Republished(Drop):
    """Ends an attempt whose handler has published the retry itself. The attempt counts as failed if the signal is
    raised from an error, and otherwise like a ``Retry``."""


class TooLate(Drop):
    """Discards an event whose handler has found that it has expired. It counts like any other expired event."""


class NeedsNewerCode(Signal):
    """Postpones a job that this version of the code cannot handle, as during a deploy. No attempt is counted, and
    the job waits up to a day for a worker with newer code.

    Args:
        reason: What this version does not know.
    """


class TimeLimitReached(BaseException):
    """Raised inside a job that exceeds its ``timeout``, and counted as a failed attempt.

    It is a ``BaseException``, so that ``except Exception`` does not swallow it. Catch it only to clean up, and
    re-raise it. An async job gets ``asyncio.CancelledError`` instead.
    """


class EventCancelled(BaseException):
    """Raised inside a job that is cancelled with ``running=True``, in the same way as
    ``TimeLimitReached``, and by the ``Run`` of a cancelled flow. It is a ``BaseException``. The job is not
    retried."""


class ShuttingDown(BaseException):
    """Raised inside a job that is still running when the grace period of a shutdown ends, so that its ``finally``
    blocks run. The job goes back to its queue, and no attempt is counted. An async job gets
    ``asyncio.CancelledError`` instead."""


# Results of tasks store an exception by its path, which therefore never changes.
for _signal_class in (Bury, Drop, EventCancelled, NeedsNewerCode, Retry, TimeLimitReached):
    _signal_class.__module__ = "postroom.queues.signals"
