"""Tells users what became of the events that their browsers have published. For processes that run handlers."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import Any, Final

from postroom.base.signals import Drop
from postroom.base.system.threads import start
from postroom.base.wire.event import Event
from postroom.base.wire.message import Headers
from postroom.errors import BrokerError
from postroom.extend import around_consume, deciding_error_of_attempt, on_buried, send_messages

from .from_browsers import PUBLISHER
from .send import EVENTS, message_of
from .token import own_audience

log = logging.getLogger("postroom.live")

OUTCOME: Final = "live:publish"
"""The field of a live event that says what became of an event that a browser has published."""
THREAD: Final = "postroom-outcomes"
"""The name of the short-lived threads that send the outcomes of async handlers."""


def tell_publishers(inside: Callable[[], AbstractContextManager[Any]] | None = None) -> None:
    """Registers hooks that send users the outcome, done or failed, of each event that their browsers have published.
    Call it once, where the handlers are declared; in Django this happens by itself.

    ``inside``: opens a transaction, so that an outcome can wait in the outbox while the broker is unavailable.
    Without it, such an outcome is lost, and the log says so. For async handlers it is called on a new thread."""

    def send(published: list[tuple[str, str]], state: str, reason: str) -> None:
        if inside is None:
            _send_now(published, state, reason)
        else:
            with inside():
                _send(published, state, reason, outbox=True)

    def report(events: Iterable[tuple[str, Headers]], state: str, reason: str = "") -> None:
        published = [
            (_as_sent(event_id), str(headers[PUBLISHER])) for event_id, headers in events if PUBLISHER in headers
        ]
        if not published:
            return
        if asyncio._get_running_loop() is not None:  # an async handler's, which must not wait for us
            start(lambda: send(published, state, reason), THREAD)
        else:
            send(published, state, reason)

    def around(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
        pairs = [(event.id, event.headers) for event in events]
        try:
            yield
        except Exception as error:
            cause = deciding_error_of_attempt(error)
            if isinstance(cause, Drop) and len(events) == 1:  # a batch is halved, and runs again
                report(pairs, "failed", str(cause))
            raise
        report(pairs, "done")

    around_consume(around)
    # The reason of a burial may be what an exception says, which is not for users.
    on_buried(lambda letter: report([(letter.id, letter.headers)], "failed"))


def _as_sent(event_id: str) -> str:
    """Returns the id that the browser has sent, without the job that a shared queue appends to it."""
    user, colon, suffix = event_id.rpartition(":")
    return user + colon + suffix.partition("@")[0]


def _send_now(events: list[tuple[str, str]], state: str, reason: str) -> None:
    """Sends outcomes without the outbox. ``events`` has pairs of an event id and a user. Only logs a BrokerError: the
    handler has finished, and must not run again."""
    try:
        _send(events, state, reason, outbox=False)
    except BrokerError as error:
        ids = ", ".join(event_id for event_id, _ in events)
        log.warning(
            "users were not told that their jobs are %s (%s), so their pages may be out of date. The jobs are not "
            "affected. Reason: %s",
            state,
            ids,
            error,
        )


def _send(events: Iterable[tuple[str, str]], state: str, reason: str, outbox: bool) -> None:
    messages = [
        message_of({OUTCOME: {"id": event_id, "state": state, "reason": reason}}, own_audience(user))
        for event_id, user in events
    ]
    send_messages(EVENTS, messages, outbox=outbox)
