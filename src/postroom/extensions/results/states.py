"""The states in the table ``results``. The integers are stored, so they never change.

A step's row has a ``StepState``. An event's own row has a ``FlowState`` if its worker is a flow, and otherwise a
``ResultState``. Each member's docstring says what the row's ``body`` contains.
"""

from enum import IntEnum
from typing import Final


class FlowState(IntEnum):
    """The state of a flow::

                         ┌─ waits for steps or a notification ─► WAITING ──┐ woken, or timed out
    first run ─► RUNNING ┼─ Run.sleep ─────────────────────────► SLEEPING ─┤ its event is due
                  │   ▲  └─ its event is buried ───────────────► DEAD ─────┤ requeued
                  ▼   └────────────────────────────────────────────────────┘
                 DONE            cancel_event, before the flow is done ─► CANCELLED
    """

    WAITING = 0
    """The flow has no event, except to time out a wait. ``body`` has the event that will resume it."""
    RUNNING = 1
    """Its event is ready, in flight, or delayed until a retry."""
    DONE = 2
    """``body`` is what the function returned."""
    CANCELLED = 3
    """``body`` is ``null``."""
    SLEEPING = 5
    """Its event is delayed. ``body`` is the end of the sleep, in seconds since the epoch."""
    DEAD = 6
    """Its event is a dead letter. ``body`` is the reason."""


ENDED: Final = (FlowState.DONE, FlowState.CANCELLED)
NOT_ENDED: Final = (FlowState.WAITING, FlowState.RUNNING, FlowState.SLEEPING, FlowState.DEAD)


class StepState(IntEnum):
    """The state of a step, or of one item of a parallel step::

    no row ─┬─────────────┬─► DONE
            └─► STARTED ──┴─► FAILED ─► no row, if the flow does not catch StepFailed
    """

    DONE = 2
    """``body`` is the step's result, or the value of a notification."""
    FAILED = 3
    """``body`` is a ``Failure``, or the deadline of a wait that has timed out."""
    STARTED = 4
    """``body`` is the end of a sleep or a wait, or the number of a parallel step's items. For ``Run.once`` it is the
    result, as the step's own transaction has committed it."""


class ResultState(IntEnum):
    """The outcome of an event whose worker has ``keep_results``. An event that runs again overwrites it::

    no row ─┬─► DONE
            └─► BURIED ─► DONE, after a requeue
    """

    DONE = 2
    """``body`` is what the worker returned."""
    BURIED = 3
    """``body`` is the reason of the dead letter."""
