"""How an event has ended without a result, as ``Extension.on_ended`` learns it."""

from enum import Enum, auto
from typing import TYPE_CHECKING

from msgspec import Struct

from postroom.base.wire.message import Message
from postroom.base.wire.states import Outcome
from postroom.base.wire.steps import StepReport

if TYPE_CHECKING:
    from postroom.brokers.base import Broker


class Cause(Enum):
    """Why an event has ended. The cause also says where ``on_ended`` is called::

    in the handler's executor           DROPPED, EXPIRED, ANSWERED, INTERRUPTED
    in a process that runs no handler   BURIED, CRASHED, STOPPED, REPLACED, ABORTED
    in the process that cancels        DELETED, MARKED
    """

    DROPPED = auto()
    EXPIRED = auto()
    ANSWERED = auto()
    """It is a request, and its error is the reply."""
    INTERRUPTED = auto()
    """``EventCancelled`` was raised in its handler. It may still become a dead letter."""
    BURIED = auto()
    CRASHED = auto()
    """It becomes a dead letter, because it has just killed its executor."""
    STOPPED = auto()
    """It was cancelled without its handler's knowledge, and becomes a dead letter."""
    REPLACED = auto()
    ABORTED = auto()
    """A consumer has cancelled it without its handler's knowledge."""
    DELETED = auto()
    MARKED = auto()
    """It will not run if it still waits, which the broker cannot tell. It may have ended before."""


_OUTCOMES = {
    Outcome.FAILED: (Cause.ANSWERED, Cause.BURIED, Cause.CRASHED),
    Outcome.DROPPED: (Cause.DROPPED, Cause.EXPIRED, Cause.REPLACED),
}


class Ending(Struct, frozen=True):
    """The end of an event of ``queue``. ``reason`` is a sentence. The message of a dead letter has its headers, and
    that of a cancelled event has only its id if the broker could not read it. ``steps`` is the report of a flow's
    attempt, which may still be amended. With ``is_context_gone``, none of the application's code may be called: see
    ``ContextGone``."""

    broker: Broker
    queue: str
    message: Message
    cause: Cause
    reason: str
    steps: StepReport | None = None
    is_context_gone: bool = False

    @property
    def outcome(self) -> Outcome:
        for outcome, causes in _OUTCOMES.items():
            if self.cause in causes:
                return outcome
        return Outcome.CANCELLED

    @property
    def is_burial(self) -> bool:
        return self.cause in (Cause.BURIED, Cause.CRASHED, Cause.STOPPED)

    @property
    def is_by_caller(self) -> bool:
        """Whether this process has cancelled the event, outside any consumer."""
        return self.cause in (Cause.DELETED, Cause.MARKED)


class Interest(Enum):
    """Which endings of a queue's events an extension wants to know of."""

    NONE = auto()
    CRASHES = auto()
    """It observes the dead letters that have killed their executor. If it fails, that is only logged."""
    DEAD_LETTERS = auto()
    """It observes all dead letters in the same way."""
    UNSEEN = auto()
    """It stores endings like ``ALL``, but the handler stores those that it sees: see
    ``QueuePolicy.records_starts``."""
    ALL = auto()
    """It stores every ending for somebody who waits. If that fails in a consumer, the event stays in its queue, and
    the call is repeated later."""
