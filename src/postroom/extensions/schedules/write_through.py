"""Stores the change of a schedule as soon as its event is published, so that nobody has to wait for a worker."""

import logging
from collections.abc import Iterator, Sequence

import msgspec

from postroom.base.wire.message import Message
from postroom.errors import BrokerError, PostroomError, PublishUnknown, Unsupported
from postroom.extend import Extension, Transaction
from postroom.extensions.results.schedule_rows import add_pending

from .changes import ScheduleEvent
from .store import ScheduleStore, decode_event

log = logging.getLogger("postroom")


class WriteThrough(Extension):
    def on_written(self, messages: Sequence[Message], transaction: Transaction, results_table: str) -> None:
        for message, event in _changes(messages):
            add_pending(transaction, results_table, event.name, message)

    def on_published(self, messages: Sequence[Message], is_forwarded: bool) -> None:
        try:
            for message, event in _changes(messages):
                ScheduleStore().apply(event, message.published, is_latest=not is_forwarded)
        except Unsupported:
            return  # This process does not know the database of the schedules.
        except PostroomError as error:
            if isinstance(error, BrokerError) and not error.permanent:
                raise PublishUnknown(
                    f"the change of a schedule is enqueued, but may not be stored yet. It is safe to repeat: {error}",
                    [message.id for message in messages],
                ) from error
            log.warning(
                "the change of a schedule takes effect only when a worker applies it, because this process cannot "
                "store it: %s",
                error,
            )


def _changes(messages: Sequence[Message]) -> Iterator[tuple[Message, ScheduleEvent]]:
    for message in messages:
        try:
            event = decode_event(message.body)
        except msgspec.DecodeError:
            continue  # The handler reports it. It must not block an outbox.
        if event.action != "sweep":
            yield message, event
