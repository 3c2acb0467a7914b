"""The states of an event."""

from enum import StrEnum


class EventState(StrEnum):
    """Where an event is. Brokers, ``event_status``, searches and the dashboard all use these words. ::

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
