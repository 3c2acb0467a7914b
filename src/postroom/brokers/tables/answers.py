"""Encodes consumers' answers to questions as JSON lines: one for each report, or a single one about an event."""

from contextlib import suppress
from typing import Final

import msgspec

from postroom.base.policy.report import InHand, WorkerReport
from postroom.brokers.questions import Answer, Question

_reports: Final = msgspec.json.Decoder(WorkerReport)
_of_an_event: "Final[msgspec.json.Decoder[bool | InHand | None]]" = msgspec.json.Decoder(bool | InHand | None)


def lines(answer: Answer) -> list[bytes]:
    return [msgspec.json.encode(each) for each in (answer if isinstance(answer, list) else [answer])]


def decoded(question: Question, data: bytes) -> Answer:
    """Decodes an answer to ``question``. Returns None if it is unreadable, as that of another version may be."""
    with suppress(msgspec.MsgspecError):
        return _reports.decode_lines(data) if isinstance(question, list) else _of_an_event.decode(data)
    return None
