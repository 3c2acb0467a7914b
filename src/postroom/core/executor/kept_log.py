"""Collects the log lines of attempts, for the history and the page of a running job."""

import logging
import traceback
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from postroom.core.history.attempt import LogLine, storable
from postroom.core.history.log_tail import MAX_LINES
from postroom.core.runtime.attempt import Attempt, running

MAX_LINE_LENGTH: Final = 4000
MAX_EVENTS: Final = 100  # of a batch that get its lines

Listener = Callable[[Attempt], None]
"""Receives an attempt that has logged a line. It must not block."""

_listeners: dict[str, Listener] = {}
_accepted: ContextVar[list[logging.LogRecord] | None] = ContextVar("postroom_accepted", default=None)
"""The record that is being logged, once for each handler that has accepted it."""


def listen(queue: str, listener: Listener) -> None:
    """Keeps each line that the queue's handler logs, and tells ``listener``. A line is kept as the filters of its
    logger and logging handlers have left it, because they may redact it."""
    if not _listeners:
        _wrap_logging()
    _listeners[queue] = listener


def take_lines(attempt: Attempt) -> tuple[list[str], list[LogLine]]:
    """Removes an attempt's unsent lines, and returns them after the ids of its events. Its handler may go on logging
    meanwhile."""
    unsent = attempt.unsent_log or deque()
    return [event.id for event in attempt.events[:MAX_EVENTS]], [unsent.popleft() for _ in range(len(unsent))]


def _wrap_logging() -> None:
    """Patches ``Logger.callHandlers`` and ``Handler.handle`` to keep each record that a handler accepts, or that has
    no handler. A handler of our own would miss the loggers that do not propagate and the filters of other handlers,
    and would turn ``basicConfig`` off."""
    call_handlers = logging.Logger.callHandlers
    handle = logging.Handler.handle

    def call_handlers_and_keep(self: logging.Logger, record: logging.LogRecord) -> None:
        attempt = running.get()
        if attempt is None or attempt.queue not in _listeners or record.levelno is None:
            call_handlers(self, record)
            return
        accepted: list[logging.LogRecord] = []
        token = _accepted.set(accepted)
        try:
            call_handlers(self, record)
        finally:
            _accepted.reset(token)
        for accepted_record in accepted:
            if accepted_record is not record:  # A filter may return a changed copy.
                _keep(attempt, accepted_record)
                return
        if accepted or not self.hasHandlers():
            _keep(attempt, record)

    def handle_and_note(self: logging.Handler, record: logging.LogRecord) -> Any:
        result: object = handle(self, record)
        if result and (accepted := _accepted.get()) is not None:
            accepted.append(result if isinstance(result, logging.LogRecord) else record)
        return result

    logging.Logger.callHandlers = call_handlers_and_keep  # type: ignore[method-assign]
    logging.Handler.handle = handle_and_note  # type: ignore[method-assign]


def _keep(attempt: Attempt, record: logging.LogRecord) -> None:
    if attempt.unsent_log is None:
        attempt.unsent_log = deque(maxlen=MAX_LINES + 1)  # The extra line shows the consumer that some are missing.
    attempt.unsent_log.append(LogLine(record.created, record.levelname, storable(_text(record)[:MAX_LINE_LENGTH])))
    _listeners[attempt.queue](attempt)


def _text(record: logging.LogRecord) -> str:
    try:
        text = record.getMessage()
    except Exception as error:  # noqa: BLE001 - an argument's __str__ may raise anything
        text = f"[a line whose arguments do not fit: {type(error).__name__}]"
    if record.exc_text:
        text += "\n" + record.exc_text
    elif record.exc_info and record.exc_info[1] is not None:
        text += "\n" + "".join(traceback.format_exception(record.exc_info[1]))
    return text.rstrip("\n")
