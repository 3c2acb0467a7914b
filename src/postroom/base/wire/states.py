"""The states of an event, and how it or its cancellation can end."""

from enum import Enum, StrEnum, auto


class Phase(StrEnum):
    """The state of a job, a flow or an attempt, as users read it and give it to filters."""

    SCHEDULED = "scheduled"
    """The job was enqueued with a delay, and is not due yet."""
    READY = "ready"
    PREFETCHED = "prefetched"
    """A worker holds the job, but has not started it. ``event_status`` reports this as ready."""
    RUNNING = "running"
    RETRYING = "retrying"
    """The job waits for its next attempt."""
    SLEEPING = "sleeping"
    WAITING = "waiting"
    """The flow waits for its parallel steps or for a notification."""
    SUCCEEDED = "succeeded"
    DEAD = "dead"
    CANCELLED = "cancelled"
    DROPPED = "dropped"
    UNKNOWN = "unknown"

    # The rest describe an attempt after which its job or flow went on.
    FAILED = "failed"
    RETRIED = "retried"
    """The handler raised ``Retry``."""
    INTERRUPTED = "interrupted"
    """The process ended during the attempt."""
    SUSPENDED = "suspended"
    """The flow began to sleep or wait."""


class EventState(StrEnum):
    """Where an event is. Brokers and JSON output use these words, and users see a ``Phase``. ::

    publish with a delay ──► DELAYED ◄── retry with a backoff ──┐
                                │ due                           │
                                ▼       deliver                 │
    publish ────────────────► READY ──────────────► IN_HAND ► RUNNING ── acknowledge ──► DONE
                               ▲ ▲                           │ │
                               │ └── give back, or crash ────┘ │ bury
                               └──── requeue ───── DEAD ◄──────┘
    """

    DELAYED = "delayed"
    """It is not due yet, or waits for its next attempt."""
    READY = "ready"
    """It is due, and waits for a consumer."""
    IN_HAND = "in hand"
    """A consumer holds it. A broker also says this of a running event, because only the consumer knows more."""
    RUNNING = "running"
    WAITING = "waiting"
    """It has started a flow, which waits for its parallel steps or for a notification."""
    DONE = "done"
    """It was consumed. The broker has deleted it, so only a kept result shows this state."""
    DEAD = "dead"
    """It is a dead letter."""
    UNKNOWN = "unknown"
    """Nothing is stored about it. It is done, was cancelled, or never existed."""


class Outcome(StrEnum):
    """How an event has ended."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    DROPPED = "dropped"
    """Its handler raised ``Drop``, it expired, or another event replaced it."""


class CancelOutcome(Enum):
    """What a cancellation has achieved. Only ``CANCELLED`` is true."""

    CANCELLED = auto()
    TOO_LATE = auto()
    """The event has ended, keeps running or does not exist."""
    MARKED = auto()
    """The broker cannot tell whether the event waits. If it does, it will not run."""
    DEFERRED = auto()
    """The cancellation takes effect at the commit, or at the next checkpoint of a flow that is executing."""
    UNCONFIRMED = auto()
    """The consumer that holds the event does not answer. It may cancel the event later, or run it."""

    def __bool__(self) -> bool:
        return self is CancelOutcome.CANCELLED

    @property
    def answer(self) -> bool | None:
        """What ``cancel_event`` returns for it."""
        if self in (CancelOutcome.CANCELLED, CancelOutcome.TOO_LATE):
            return bool(self)
        return None
