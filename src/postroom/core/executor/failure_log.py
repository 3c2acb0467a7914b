"""Passes the consumer's records of failures to the application's log handlers, which exist only in executors."""

import threading
import traceback
from contextlib import suppress
from contextvars import Context
from queue import SimpleQueue
from typing import Final

from postroom.base.system.application_log import log_to_application

from .protocol import LogFailure

MAX_WAITING: Final = 1000  # records that wait for a slow handler; further ones are only in the consumer's log
FINISH_TIMEOUT: Final = 2.0  # seconds for which an exit waits for them


class FailureLog:
    """Calls the handlers on a thread of its own, because one may send an email."""

    def __init__(self) -> None:
        self._waiting: SimpleQueue[LogFailure | None] = SimpleQueue()
        self._thread: threading.Thread | None = None

    def put(self, failure: LogFailure) -> None:
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="postroom-log", daemon=True, context=Context())
            with suppress(RuntimeError):  # If the system refuses the thread, the next record tries again.
                thread.start()
                self._thread = thread
        if self._waiting.qsize() < MAX_WAITING:
            self._waiting.put(failure)

    def finish(self) -> None:
        if self._thread is not None:
            self._waiting.put(None)
            self._thread.join(FINISH_TIMEOUT)

    def _run(self) -> None:
        while (failure := self._waiting.get()) is not None:
            try:
                log_to_application("postroom", failure.level, failure.text, failure.traceback, failure.fields)
            except Exception:  # noqa: BLE001 - the application's filters and handlers may raise anything
                traceback.print_exc()
