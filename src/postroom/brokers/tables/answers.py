"""Encodes questions to consumers as three fields, and their answers as JSON lines: one for each report, or a single
one about an event."""

from contextlib import suppress
from typing import Final

import msgspec

from postroom.base.policy.report import ConsumerReport, HeldEventReport
from postroom.brokers.questions import Answer, CancelQuestion, Question, ReportQuestion, event_question

MAX_LIST_LENGTH: Final = 300
"""A question whose list of queues has more characters asks about all queues instead."""

_reports: Final = msgspec.json.Decoder(ConsumerReport)
_event_answer_decoder: Final[msgspec.json.Decoder[bool | HeldEventReport | None]] = msgspec.json.Decoder(
    bool | HeldEventReport | None
)


def fields(question: Question) -> tuple[str, str, str]:
    """Returns a question's queue, event and kind. For a list of queues, the first has their names."""
    if isinstance(question, CancelQuestion) and question.requested_at is not None:
        return question.queue, question.event, f"{question.how} {question.requested_at}"
    if not isinstance(question, ReportQuestion):
        return question.queue, question.event, question.how
    names = " ".join(question.to_words())
    if len(names) > MAX_LIST_LENGTH or not names.isascii():
        names = " ".join(ReportQuestion([], accepts_merged=question.accepts_merged).to_words())
    return names, "", ""


def question_of(queue: str, event: str, how: str) -> Question:
    """Returns the question that has these ``fields``."""
    mode, _, requested_at = how.partition(" ")
    with suppress(ValueError):  # Other questions have no time.
        return CancelQuestion(queue, event, mode, float(requested_at))
    return event_question(queue, event, how) if how else ReportQuestion.from_words(queue.split())


def lines(answer: Answer) -> list[bytes]:
    """Encodes an answer as JSON lines."""
    if isinstance(answer, list):
        return [msgspec.json.encode(report) for report in answer]
    return [msgspec.json.encode(answer)]


def decoded(question: Question, data: bytes) -> Answer:
    """Decodes an answer to ``question``. Returns None if it is unreadable, as that of another version may be."""
    with suppress(msgspec.MsgspecError):
        if isinstance(question, ReportQuestion):
            return _reports.decode_lines(data)
        return _event_answer_decoder.decode(data)
    return None
