"""The states in the table ``results``. The integers are stored, so they never change.

A step's row has a ``StepState``. An event's own row has a ``FlowState`` if its handler is a flow, and otherwise a
``ResultState``. Each member's docstring says what the row's ``body`` contains.
"""

from enum import IntEnum
from typing import Final

NOT_KEPT: Final = "its result was not kept: "
"""The beginning of the ``source`` of an event that is done, but whose result cannot be read back by its annotation
alone. See ``result_notes``."""


class FlowState(IntEnum):
    """The state of a flow. ``flows.machine`` has all transitions::

                         ┌─ waits for steps or a notification ─► WAITING ──┐ woken
    first run ─► RUNNING ┼─ Run.sleep ─────────────────────────► SLEEPING ─┤ its timer is due
                  │   ▲  └─ its event is buried ───────────────► DEAD ─────┤ requeued, or rewound
                  │   └────────────────────────────────────────────────────┘
                  ├─► DONE
                  └─► CANCELLED     after cancel_event and the compensation, or after Drop

    Until the flow has ended, ``body`` is a ``flows.record.FlowRecord``.
    """

    WAITING = 0
    """The flow has no event until it is woken."""
    RUNNING = 1
    """Its event is ready, in flight, or delayed until a retry."""
    DONE = 2
    """``body`` is what the function returned."""
    CANCELLED = 3
    """``body`` is ``null``."""
    SLEEPING = 5
    """Its wake-up is delayed."""
    DEAD = 6
    """Its event is a dead letter."""


ENDED: Final = (FlowState.DONE, FlowState.CANCELLED)
NOT_ENDED: Final = (FlowState.WAITING, FlowState.RUNNING, FlowState.SLEEPING, FlowState.DEAD)


class StepState(IntEnum):
    """The state of an operation, or of one item of a parallel step::

    a step or an item   no row ─► DONE, FAILED or CANCELLED      FAILED ─► no row, if the flow fails with it
    a sleep             no row ─► STARTED
    a wait              no row ─► STARTED ─► DONE or FAILED
    a parallel step     no row ─► RESERVED ⇄ STARTED ─► FAILED, if the flow is cancelled
    """

    DONE = 2
    """``body`` is the step's result, the value of a notification, or which notification has ended a wait."""
    FAILED = 3
    """``body`` is a ``FinalFailure``, or the deadline of a wait that has timed out."""
    STARTED = 4
    """``body`` is the end of a sleep or a wait, or the number of a parallel step's items. For ``Run.once`` it is the
    result, as the step's own transaction has committed it."""
    RESERVED = 7
    """The items of a parallel step have yet to be published. ``body`` is their number."""
    CANCELLED = 8
    """The step has not run, because the flow was cancelled."""
    BEGUN = 9
    """The step may have used its idempotency key. This row is beside its checkpoint, and ``body`` is a
    ``flows.record.KeyReservation``."""


class ResultState(IntEnum):
    """The outcome of an event whose handler has ``keep_results``. An event that runs again overwrites it, and so does
    a later event with the same id::

    no row ─┬─► DONE
            └─► BURIED ─► DONE, after a requeue
    """

    DONE = 2
    """``body`` is what the handler returned. If that cannot be kept, ``source`` says why: see ``NOT_KEPT``."""
    BURIED = 3
    """``body`` is the reason of the dead letter. With a ``source``, it is why the event was cancelled or dropped."""
    OPEN = 4
    """Only for Celery's tasks, whose ``body`` is always in Celery's format: any state but success."""
