"""What searching and erasing share: where a value can be in an event or in the table ``results``."""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.base import ResultsTable
from postroom.brokers.stream import STREAM_SUFFIX
from postroom.core.history.attempt import Attempt
from postroom.extensions.flows.record import stored_in
from postroom.extensions.results.results import Row
from postroom.extensions.results.states import NOT_ENDED

CELERY_RESULTS: Final = "celery-results"
"""Stands in the column ``queue`` of the rows of Celery's result backend."""
PAGE_SIZE: Final = 500
FINGERPRINT_SIZE: Final = 8

_NEXT: Final = f"""
SELECT queue, event, step, item, state, source, body, at FROM results
WHERE (queue, event, step, item) > (%s, %s, %s, %s) ORDER BY queue, event, step, item LIMIT {PAGE_SIZE}
"""  # noqa: S608
_SEARCHED_HEADERS: Final = frozenset((h.KEY, h.LIMIT_KEY, h.UNIQUE_BY, h.REASON, h.LAST_ERROR, h.NAME))


class Kept(Struct, frozen=True):
    """A row of ``results`` with the queue and the id of its event."""

    queue: str
    event: str
    row: Row

    @property
    def is_unfinished_flow(self) -> bool:
        return not self.row.step and self.row.state in NOT_ENDED and self.queue != CELERY_RESULTS

    @property
    def message(self) -> Message | None:
        """The event that has started an unfinished flow, if it is stored."""
        try:
            return stored_in(self.row).record.event if self.is_unfinished_flow else None
        except msgspec.DecodeError:
            return None


def in_message(value: Value, message: Message) -> bool:
    """Returns whether an event has the value in its id, payload, name, keys, errors or the publisher's headers."""
    if value.in_json(message.body) or value.in_text(message.id):
        return True
    for name, header in message.headers.items():
        if name == h.TRACEBACK:
            if value.in_traceback(str(header)):
                return True
        elif (name in _SEARCHED_HEADERS or not name.startswith(h.PREFIX)) and value.in_field(name, str(header)):
            return True
    return False


def in_attempt(value: Value, attempt: Attempt) -> bool:
    """Returns whether the history has the value in an attempt's fields, payload, error or log."""
    return (
        any(value.in_field(path, text) for path, texts in attempt.fields.items() for text in texts)
        or (attempt.payload is not None and value.in_json(attempt.payload))
        or value.in_text(attempt.error)
        or value.in_traceback(attempt.traceback)
        or any(value.in_text(line.text) for line in attempt.log)
    )


def in_kept(value: Value, kept: Kept) -> bool:
    """Returns whether a result, a checkpoint or the state of a flow has the value."""
    if value.in_text(kept.event):
        return True
    if not kept.is_unfinished_flow:
        return value.in_json(kept.row.body) or ("@" in value.text and value.in_text(kept.row.step))
    message = kept.message
    return in_message(value, message) if message else value.in_json(kept.row.body)


def mark(queue: str, message: Message) -> bytes:
    """Returns a fingerprint of an event. It differs after another attempt, and for a later event with the same id."""
    past = h.number(message.headers, h.GENERATION), h.moment(message.headers, h.DIED)
    return blake2b(
        ascii((queue, message.id, message.published, past)).encode(), digest_size=FINGERPRINT_SIZE
    ).digest()


def kept_rows(table: ResultsTable, queue: str = "") -> Iterator[Kept]:
    """Yields the rows of one queue or of all, page by page. An event's own row comes before those of its steps."""
    after: tuple[object, ...] = queue, "", "", -1
    while rows := table(_NEXT, after, False):
        after = tuple(rows[-1][:4])
        for name, event, step, item, state, source, body, at in rows:
            if queue and name != queue:
                return
            if not name.endswith(STREAM_SUFFIX):  # the audit log
                yield Kept(name, event, Row(step, item, state, source, bytes(body), at))
