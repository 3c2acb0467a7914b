"""Tracks one running event of an executor, and enforces its soft time limit."""

import threading
import time
from collections.abc import Callable

from postroom.base.signals import EventCancelled, ShuttingDown, TimeLimitReached
from postroom.base.system import safe_points
from postroom.base.system.interruption import make_interruption_class, missed_checks, raise_in_thread
from postroom.core.runtime import statements

from . import stack
from .failure import Recalled
from .scoreboard import CANCELLED, SHUTDOWN, Scoreboard
from .waker import Waker, start_waker


class Slot:
    """Holds one running event at a time. The consumer measures its time on the scoreboard and sends a signal,
    whereupon ``enforce`` raises TimeLimitReached in the handler. EventCancelled and ShuttingDown are raised in the
    same way. All cancel the event's database statements, and have a ``Waker`` end its blocking call and its children.

    Call ``begin`` in the event's context, ``arm`` before the handler runs, ``disarm`` right after it, and ``vacate``
    when the outcome is reported. Until then the consumer sees the event in its slot, and kills the executor at the
    hard limit. ``started`` is when the latest event was armed, in monotonic seconds. Any thread may call ``stack``
    for the handler's stack trace.
    """

    def __init__(self, scoreboard: Scoreboard) -> None:
        self._scoreboard = scoreboard
        self._slot = scoreboard.add_slot()
        self.started = 0.0
        self.was_interrupted = False
        """Whether a handler has been interrupted here, even if it went on. The slot's owner resets it."""
        # The lock is re-entrant, because the signal's handler may interrupt the thread that holds it.
        self._lock = threading.RLock()
        self._armed = False
        self._fired: BaseException | None = None
        self._cancelled: EventCancelled | ShuttingDown | None = None
        self._error: Callable[[str], BaseException] | None = TimeLimitReached
        self.interrupt: Callable[[], None] | None = None
        """Cancels the task of an async handler. Without it, the exception is raised in the handler's thread."""
        self.stack: Callable[[], str] = lambda: stack.of_thread(self._thread)
        self._thread = threading.get_ident()
        self.statements = statements.StatementScope()
        self._unheeded: tuple[float, float] | None = None
        self._native_id = threading.get_native_id()
        self._idle_since = time.monotonic()
        self._waker: Waker | None = None

    def claim(self) -> None:
        """Tells the consumer that the calling thread runs this slot's events, so that it can measure them."""
        self._native_id = threading.get_native_id()
        self._scoreboard.set_thread(self._slot, self._native_id)

    def switch_account(self, name: str) -> None:
        """Charges the calling thread's CPU time to this account of the scoreboard from now on."""
        self._scoreboard.switch_account(self._slot, name)

    def begin(self) -> None:
        """Creates the statement scope of the next event or batch in the current context, so that an interruption can
        cancel its database statements. An application without a database need not call it."""
        self.statements = statements.StatementScope()
        statements.scope.set(self.statements)

    def arm(self, place: int) -> None:
        """Marks the event at ``place`` as running on the calling thread, and starts its time limit. Raises Recalled
        if the consumer has asked for the event back."""
        self._thread = threading.get_ident()
        self._fired = None
        self._cancelled = None
        self._error = TimeLimitReached
        self.started = self._scoreboard.occupy(self._slot, place)
        if self._scoreboard.recalled[place]:
            raise Recalled
        self._armed = True

    def restart(
        self,
        limit: float | None = None,
        margin: float | None = None,
        error: Callable[[str], BaseException] | None = TimeLimitReached,
    ) -> None:
        """Starts the time limit again, with ``limit`` seconds instead of the usual ones. At the limit, ``error`` is
        raised in the handler unless it is None, and ``margin`` seconds later the executor is killed."""
        with self._lock:
            # This is one statement, because the signal's handler must not see the new ``_fired`` and the old error.
            self._fired, self._error = None, error
            self._scoreboard.restart(self._slot, limit, margin)
            waker = None
            if self._cancelled is None:
                # This is one statement too, so that an interruption never gets the waker that is about to end.
                waker, self._waker = self._waker, None
        if waker is not None:
            waker.resume()

    def disarm(self) -> BaseException | None:
        """Stops ``enforce`` from raising in the handler. Returns the exception that it has raised, if any, after it
        has ended the event's children."""
        with self._lock:
            self._armed = False
        if self._fired is not None and self._thread != threading.main_thread().ident:
            # The exception may still be on its way to this thread: cancel it.
            raise_in_thread(self._thread, None)
        if self._waker is not None:
            self._waker.finish()
            self._waker = None
        missed_checks.pop(self._thread, None)
        self._idle_since = time.monotonic()
        return self._fired

    def _raise_if_misled(self) -> None:
        """Raises the interruption's exception if the handler has missed it, after one of its calls was cut short."""
        if self._waker is not None and self._waker.has_misled_handler and self._fired is not None:
            raise_in_thread(self._thread, None)
            self._waker.on_raise()
            raise self._fired

    def interruption(self) -> BaseException | None:
        """Returns the exception with which ``enforce`` has interrupted the handler, or None. ``restart`` clears that
        of a time limit, but not that of a cancellation."""
        return self._cancelled or self._fired

    def is_excused(self) -> bool:
        """Returns whether the consumer has found that another queue may have blocked this event's loop."""
        return bool(self._scoreboard.excused[self.place])

    def may_be_paused(self) -> bool:
        """Returns whether this event's queue or key may have been paused since its delivery."""
        return bool(self._scoreboard.may_be_paused[self.place])

    def offer(self) -> bool:
        """Offers this slot to other events, and returns whether one of them needs it."""
        return self._scoreboard.offer(self._slot)

    @property
    def place(self) -> int:
        """The index of this slot's event in ``Scoreboard.states``, or 0 if the slot has no event."""
        return self._scoreboard.occupant(self._slot)[0]

    def runs_on_this_thread(self) -> bool:
        return bool(self.place) and self._thread == threading.get_ident()

    def vacate(self) -> None:
        self._scoreboard.vacate(self._slot)

    def enforce(self) -> None:
        """Raises TimeLimitReached in the handler if it is over its limit, or EventCancelled if its event is
        cancelled. For a synchronous handler on the main thread, it may be called only on the signal. For other
        handlers any thread may, and it does not block.

        The exception waits until the handler is at a safe point. The consumer repeats its request meanwhile."""
        with self._lock:
            error = self._due_error()
            if error is None:
                return
            if self.interrupt is not None:
                self._note_fired(error)
                self.interrupt()
            elif not self._interrupt_thread(error):
                safe_points.raise_at_safe_point(self._thread, self._prepare_interruption)

    def unblock(self) -> None:
        """Wakes a handler on the main thread that waits in C, where Python cannot react to the signal.
        ``os.system``, sqlite3 and psycopg2 do that. Its database statements are cancelled if the same interruption
        was already pending at the previous call."""
        if self._thread != threading.main_thread().ident:
            return
        with self._lock:
            earlier = self._unheeded
            self._unheeded = self._due()
            if self._unheeded is not None and not safe_points.is_safe_for_signal():
                self._unheeded = None
            if self._unheeded is not None:
                self._wake()
            if earlier is not None and earlier == self._unheeded:
                self.statements.cancel()

    def _due(self) -> tuple[float, float] | None:
        """Returns the event's start time and the reason for a pending interruption, which is the exceeded limit,
        ``CANCELLED`` or ``SHUTDOWN``. Returns None if there is none, or if it has been raised already."""
        place, since = self._scoreboard.occupant(self._slot)
        if not self._armed or not place or isinstance(self._fired, EventCancelled | ShuttingDown):
            return None
        reason = self._scoreboard.interruption(self._slot, since)
        if reason is None:
            return None
        is_time_limit = reason not in (CANCELLED, SHUTDOWN)
        if is_time_limit and (self._fired is not None or self._error is None):
            return None
        return since, reason

    def _due_error(self) -> BaseException | None:
        """Returns the exception for a pending interruption, if there is one."""
        due = self._due()
        if due is None:
            return None
        _, reason = due
        if reason == CANCELLED:
            return EventCancelled("somebody has cancelled this job")
        if reason == SHUTDOWN:
            return ShuttingDown("the grace period of the worker's shutdown is over")
        assert self._error is not None
        return self._error(f"over its limit of {reason:g} s")

    def _note_fired(self, error: BaseException) -> None:
        self._fired = error
        self.was_interrupted = True
        if isinstance(error, EventCancelled | ShuttingDown):
            self._cancelled = error

    def _interrupt_thread(self, error: BaseException) -> bool:
        """Raises the exception in the handler's thread. Returns False if that is not at a safe point."""
        if self._thread == threading.main_thread().ident:
            if not safe_points.is_safe_for_signal():
                return False
            self._note_fired(error)
            self._wake()
            self._on_raise()
            self.statements.cancel_and_wait()
            raise error
        if not safe_points.raise_if_safe(self._thread, make_interruption_class(error, self._on_raise)):
            return False
        self._note_fired(error)
        self._wake()
        # The statements are cancelled last, so that the handler gets our exception instead of the database's.
        self.statements.cancel()
        return True

    def _prepare_interruption(self) -> type[BaseException] | None:
        """Begins the interruption that has waited for a safe point, if it is still due. Returns its exception."""
        with self._lock:
            error = self._due_error()
            if error is None:
                return None
            self._note_fired(error)
            self._wake()
        self.statements.cancel_and_wait()
        return make_interruption_class(error, self._on_raise)

    def _on_raise(self) -> None:
        with self._lock:  # The exception may arrive before ``enforce`` has started the waker.
            if self._waker is not None:
                self._waker.on_raise()

    def _wake(self) -> None:
        """Tells the event's waker that an exception is on its way, or starts one."""
        if self._waker is not None:
            self._waker.expect()
        else:
            self._waker = start_waker(self._thread, self._native_id, self._idle_since, self.statements)
            missed_checks[self._thread] = self._raise_if_misled
