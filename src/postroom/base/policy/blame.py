"""Says why an executor has ended, and decides which event killed it."""

from collections.abc import Hashable, Mapping, Sequence
from enum import Enum, auto
from typing import Final
lazy import signal

from msgspec import Struct

MAX_SUSPECTS_AT_ONCE: Final = 8


class ExitKind(Enum):
    """The ways in which an executor can end while it runs an event."""

    PROCESS_ENDED = auto()
    """Its process exited, or was killed by a signal, for a reason that only its status tells."""
    TIME_LIMIT = auto()
    """Its consumer killed it, because an event had passed its hard time limit."""
    CONSUMER_DIED = auto()
    """It ended because its consumer died."""
    STOPPED_BY_CONSUMER = auto()
    """Its consumer stopped it for a shutdown, or because of another event."""
    DATABASE_RESET = auto()
    """The database lost its latest writes, so the outcome of the attempt does not count."""
    SIMULATED = auto()
    """A test has simulated its crash."""


# These texts are stored in the header LAST_ERROR, where other releases recognise them. They must not change.
_STORED_TEXTS: Final = {
    ExitKind.TIME_LIMIT: "was killed at its hard time limit",
    ExitKind.CONSUMER_DIED: "ended together with its consumer",
    ExitKind.STOPPED_BY_CONSUMER: "was stopped by its consumer",
    ExitKind.DATABASE_RESET: "ran it before the database lost its latest writes",
    ExitKind.SIMULATED: "was killed by a fault of the test",
}


class ExitCause(Struct, frozen=True):
    """Why an executor has ended. For ``PROCESS_ENDED``, ``status`` is the result of ``waitstatus_to_exitcode``."""

    kind: ExitKind
    status: int = 0

    @classmethod
    def from_status(cls, status: int) -> ExitCause:
        return cls(ExitKind.PROCESS_ENDED, status)

    def describe(self, subject: str = "its executor") -> str:
        """Returns a sentence about the ``subject``, such as "its executor exited with status 1"."""
        if self.kind is not ExitKind.PROCESS_ENDED:
            return f"{subject} {_STORED_TEXTS[self.kind]}"
        if self.status >= 0:
            return f"{subject} exited with status {self.status}"
        name = signal_name(-self.status)
        if name == "SIGKILL":
            return f"{subject} was killed by signal SIGKILL (out of memory?)"
        return f"{subject} was killed by signal {name}"


def stored_exit_kind(last_error: str) -> ExitKind:
    """Returns the kind of exit that any release has described in the header ``LAST_ERROR`` of a crashed event."""
    for kind, text in _STORED_TEXTS.items():
        if last_error.endswith(text):
            return kind
    return ExitKind.PROCESS_ENDED


def blame[E: Hashable](
    running: Sequence[Sequence[E]], overdue: Sequence[E], on_loop: Mapping[E, str] | None = None
) -> tuple[list[E], list[list[E]]]:
    """Returns the events that are to blame for an executor's death, and the groups that must run again in isolation.

    ``running`` has the event or batch of each busy slot. ``overdue`` are the events past their hard time limit, if
    the executor was killed for that; then no other event is blamed. ``on_loop`` has the queue of each running event
    of an async handler.

    An event that ran alone is to blame. If several ran, each runs again alone, and a batch in halves, until a single
    event kills its executor.
    """
    on_loop = on_loop or {}
    is_loop_shared = len(set(on_loop.values())) > 1
    if is_loop_shared and any(event in on_loop for event in overdue):
        # A handler that blocks the shared event loop makes the async events of other queues overdue too.
        thread_slots = [slot for slot in running if slot[0] not in on_loop]
        loop_slots = [list(slot) for slot in running if slot[0] in on_loop]
        culprits, groups = blame(thread_slots, overdue)
        return culprits, groups + loop_slots
    if overdue:
        overdue_events = set(overdue)
        running = [slot for slot in running if overdue_events.intersection(slot)]
    if all(len(slot) == 1 for slot in running) and (len(running) == 1 or overdue):
        return [slot[0] for slot in running], []
    if len(running) == 1:
        batch = list(running[0])
        middle = len(batch) // 2
        return [], [batch[:middle], batch[middle:]]
    return [], [list(slot) for slot in running]


class Crash(Struct, frozen=True, eq=False):
    """One death of an executor. ``suspects`` is the number of events or batches that must run again alone."""

    cause: ExitCause
    suspects: int

    @property
    def at_once(self) -> int:
        """How many of the suspects may run at a time, each in its own executor. It is only half of them, because
        together they may have exhausted the memory."""
        return min(MAX_SUSPECTS_AT_ONCE, (self.suspects + 1) // 2)


def signal_name(number: int) -> str:
    """Returns a signal's name, such as ``SIGKILL``, or its number if it has no name."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return str(number)
