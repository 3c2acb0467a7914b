"""Tracks one running event of an executor, and enforces its soft time limit."""

import threading
from collections.abc import Callable

from postroom.base.signals import EventCancelled, ShuttingDown, TimeLimitReached
from postroom.base.system.interruption import raise_in_thread
from postroom.core.runtime import statements

from . import stack
from .failure import Recalled
from .protocol import CANCELLED, SHUTDOWN, Scoreboard


class Slot:
    """Holds one running event at a time. The consumer measures its time on the scoreboard and sends a signal,
    whereupon ``enforce`` raises TimeLimitReached in the worker. EventCancelled and ShuttingDown are raised in the
    same way. All cancel the event's database statements.

    Call ``begin`` in the event's context, ``arm`` before the worker runs, ``disarm`` right after it, and ``vacate``
    when the outcome is reported. Until then the consumer sees the event in its slot, and kills the executor at the
    hard limit. ``started`` is when the latest event was armed, in monotonic seconds. Any thread may call ``stack``
    for the worker's stack trace.
    """

    def __init__(self, scoreboard: Scoreboard) -> None:
        self._scoreboard = scoreboard
        self._slot = scoreboard.add_slot()
        self.started = 0.0
        # Re-entrant, because the signal's handler may interrupt the thread that holds it.
        self._lock = threading.RLock()
        self._armed = False
        self._fired: BaseException | None = None
        self._cancelled: EventCancelled | ShuttingDown | None = None
        self._error: type[BaseException] | None = TimeLimitReached
        self.interrupt: Callable[[], None] = self._interrupt_thread
        self.stack: Callable[[], str] = lambda: stack.of_thread(self._thread)
        self._thread = threading.get_ident()
        self.statements = statements.StatementScope()
        self._unheeded: tuple[float, float] | None = None

    def claim(self) -> None:
        """Tells the consumer that the calling thread runs this slot's events, so that it can measure them."""
        self._scoreboard.set_thread(self._slot, threading.get_native_id())

    def begin(self) -> None:
        """Creates the statement scope of the next event or batch in the current context, so that an interruption can
        cancel its database statements. An application without a database need not call it."""
        self.statements = statements.StatementScope()
        statements.scope.set(self.statements)

    def arm(self, place: int) -> None:
        """Marks the event at ``place`` as running on the calling thread, and starts its time limit. Raises Recalled
        if the consumer has asked for the event back."""
        self._thread = threading.get_ident()
        self._fired, self._cancelled, self._error = None, None, TimeLimitReached
        self.started = self._scoreboard.occupy(self._slot, place)
        if self._scoreboard.recalled[place]:
            raise Recalled
        self._armed = True

    def restart(
        self,
        limit: float | None = None,
        margin: float | None = None,
        error: type[BaseException] | None = TimeLimitReached,
    ) -> None:
        """Starts the time limit again, with ``limit`` seconds instead of the usual ones. At the limit, ``error`` is
        raised in the worker unless it is None, and ``margin`` seconds later the executor is killed."""
        self._fired, self._error = None, error
        self._scoreboard.restart(self._slot, limit, margin)

    def disarm(self) -> BaseException | None:
        """Stops ``enforce`` from raising in the worker. Returns the exception that it has raised, if any."""
        with self._lock:
            self._armed = False
        if self._fired is not None and self._thread != threading.main_thread().ident:
            # The exception may still be on its way to this thread: cancel it.
            raise_in_thread(self._thread, None)
        return self._fired

    def interruption(self) -> BaseException | None:
        """Returns the exception with which ``enforce`` has interrupted the worker, or None. ``restart`` clears that
        of a time limit, but not that of a cancellation."""
        return self._cancelled or self._fired

    @property
    def place(self) -> int:
        """The index of this slot's event in ``Scoreboard.states``, or 0 if the slot has no event."""
        return self._scoreboard.occupant(self._slot)[0]

    def vacate(self) -> None:
        self._scoreboard.vacate(self._slot)

    def enforce(self) -> None:
        """Raises TimeLimitReached in the worker if it is over its limit, or EventCancelled if its event is cancelled.
        Called on the main thread, by the signal's handler, and for an async worker also by its loop."""
        with self._lock:
            if (due := self._due()) is None:
                return
            _, reason = due
            if reason == CANCELLED:
                self._fired = self._cancelled = EventCancelled("somebody has cancelled this event")
            elif reason == SHUTDOWN:
                self._fired = self._cancelled = ShuttingDown("the grace period of the consumer's shutdown is over")
            else:
                assert self._error is not None
                self._fired = self._error(f"over its limit of {reason:g} s")
            self.interrupt()

    def unblock(self) -> None:
        """Cancels the database statements of a worker on the main thread, if the same interruption was already
        pending at the previous call. A driver that waits in C, as sqlite3 and psycopg2 do, keeps the signal's handler
        from running."""
        if self._thread != threading.main_thread().ident:
            return
        with self._lock:
            earlier, self._unheeded = self._unheeded, self._due()
            if earlier is not None and earlier == self._unheeded:
                self.statements.cancel()

    def _due(self) -> tuple[float, float] | None:
        """Returns the event's start time and the reason for a pending interruption, which is the exceeded limit,
        ``CANCELLED`` or ``SHUTDOWN``. Returns None if there is none, or if it has been raised already."""
        place, since = self._scoreboard.occupant(self._slot)
        if not self._armed or not place or isinstance(self._fired, EventCancelled | ShuttingDown):
            return None
        reason = self._scoreboard.interruption(self._slot, since)
        if reason is None or (
            reason not in (CANCELLED, SHUTDOWN) and (self._fired is not None or self._error is None)
        ):
            return None
        return since, reason

    def _interrupt_thread(self) -> None:
        assert self._fired is not None
        if self._thread == threading.main_thread().ident:
            self.statements.cancel_and_wait()
            raise self._fired
        # In this order, so that the worker gets our exception instead of the database's.
        raise_in_thread(self._thread, type(self._fired))
        self.statements.cancel()
