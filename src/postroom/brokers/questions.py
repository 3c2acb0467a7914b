"""The questions that ``Broker.ask`` sends to running consumers, and their answers."""

import enum
from collections.abc import Callable
from typing import ClassVar

from msgspec import Struct

from postroom.base.policy.report import ConsumerReport, HeldEventReport
from postroom.base.wire.reserved_names import records_starts
from postroom.errors import BrokerError

ANSWER_TIMEOUT = 2.0
"""Seconds that a consumer may take to answer a question about one event."""
WANTS_IDS = "#ids"
"""Stands among the queues of a question if the reports must have the field ``unfinished``."""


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
    """Asks consumers to cancel an event. ``how`` is a ``CancelMode``, or a value that only a newer version knows."""

    queue: str
    event: str
    how: str


class StatusQuestion(Struct, frozen=True):
    """Asks consumers for the progress of an event, which keeps running."""

    queue: str
    event: str
    # It is sent with the fields of a ``CancelQuestion``, which release 0.3 and earlier expect.
    how: ClassVar[str] = "look"


class DetailsQuestion(StatusQuestion, frozen=True):
    """Also asks for an event's run time, stack, payload and log. Release 0.8 and earlier answer False."""

    how: ClassVar[str] = "details"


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


Question = CancelQuestion | StatusQuestion | list[str]
"""A list asks for the state of the handlers of these queues, or of all queues if it is empty."""

Answer = list[ConsumerReport] | bool | HeldEventReport | None
"""A consumer's answer: reports for a list of queues, whether it has cancelled the event for a ``CancelQuestion``, and
the progress for a ``StatusQuestion``. None means that the consumer does not hold the event."""

AnswerCallback = Callable[[str, Answer], bool]
"""Receives each answer to a question, after a name that identifies the consumer. Returns true to stop waiting."""
