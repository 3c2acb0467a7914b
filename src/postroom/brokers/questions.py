"""The questions that ``Broker.ask`` sends to running consumers, and their answers."""

import enum
from collections.abc import Callable
from typing import ClassVar, NamedTuple

from msgspec import Struct

from postroom.base.policy.report import ConsumerReport, HeldEventReport
from postroom.base.wire.reserved_names import records_starts
from postroom.errors import BrokerError

ANSWER_TIMEOUT = 2.0
"""Seconds that a consumer may take to answer a question about one event."""

_ACCEPTS_MERGED = "#merged"
_WANTS_IDS = "#ids"


class CancelUnconfirmed(BrokerError):
    """The consumer that holds an event has not answered a request to cancel it, but may still carry it out."""

    def __init__(self, queue: str, event_id: str) -> None:
        super().__init__(
            f"the worker that holds {queue} {event_id} has not confirmed the request, and may be frozen or"
            " disconnected. It may still carry it out: look at the job later, and try again if it is still there"
        )


class CancelMode(enum.StrEnum):
    """How a consumer cancels an event that it holds."""

    UNSTARTED = "unstarted"
    """Deletes it, unless it has started."""
    ANY = "any"
    """Deletes it, also if it is running."""
    BURY = "bury"
    """Makes it a dead letter, also if it is running."""
    ITEMS = "items"
    """The id is an ``item_prefix``. Silently deletes the step's unstarted items, and those that arrive later."""


class CancelQuestion(Struct, frozen=True):
    """Asks consumers to cancel an event. ``how`` is a ``CancelMode``, or a value that only a newer version knows.
    Events that were published after ``requested_at`` are spared."""

    queue: str
    event: str
    how: str
    requested_at: float | None = None


class StatusQuestion(Struct, frozen=True):
    """Asks consumers for the progress of an event, which keeps running."""

    queue: str
    event: str
    # It is sent with the fields of a ``CancelQuestion``.
    how: ClassVar[str] = "look"


class DetailsQuestion(StatusQuestion, frozen=True):
    """Also asks for an event's run time, stack, payload and log."""

    how: ClassVar[str] = "details"


class ReportQuestion(NamedTuple):
    """Asks consumers for their reports on these ``queues``, or on all if there are none. With ``accepts_merged``, one
    report may stand for several queues. With ``wants_ids``, the reports have the field ``unfinished``."""

    queues: list[str]
    accepts_merged: bool = False
    wants_ids: bool = False

    def to_words(self) -> list[str]:
        """Returns the form in which it is sent."""
        flags = {_ACCEPTS_MERGED: self.accepts_merged, _WANTS_IDS: self.wants_ids}
        return [flag for flag, is_set in flags.items() if is_set] + self.queues

    @classmethod
    def from_words(cls, words: list[str]) -> ReportQuestion:
        queues = [word for word in words if word not in (_ACCEPTS_MERGED, _WANTS_IDS)]
        return cls(queues, accepts_merged=_ACCEPTS_MERGED in words, wants_ids=_WANTS_IDS in words)


def event_question(queue: str, event: str, how: str) -> CancelQuestion | StatusQuestion:
    """Returns the question that was sent or stored with these fields."""
    if how == DetailsQuestion.how:
        return DetailsQuestion(queue, event)
    return StatusQuestion(queue, event) if how == StatusQuestion.how else CancelQuestion(queue, event, how)


def is_for_holder(question: CancelQuestion | StatusQuestion) -> bool:
    """Returns whether only the consumer that holds the event can answer. An event whose start is recorded may still
    run in a consumer that has lost its delivery, so the request to stop it goes to all."""
    if question.how == CancelMode.ITEMS:
        return False
    return question.how not in (CancelMode.ANY, CancelMode.BURY) or not records_starts(question.queue)


Question = CancelQuestion | StatusQuestion | ReportQuestion

Answer = list[ConsumerReport] | bool | HeldEventReport | None
"""A consumer's answer: its reports, whether it has cancelled the event for a ``CancelQuestion``, or the progress for
a ``StatusQuestion``. None means that the consumer does not hold the event."""

AnswerCallback = Callable[[str, Answer], bool]
"""Receives each answer to a question, after a name that identifies the consumer. Returns true to stop waiting."""
