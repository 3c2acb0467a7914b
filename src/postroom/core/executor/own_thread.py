"""The thread on which a handler starts, consumes and stops. So a handler can use objects that are bound to one
thread, such as a connection to SQLite."""

import os
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context, copy_context
from functools import partial
from queue import Empty, SimpleQueue

from postroom.base.system import idle_threads
from postroom.base.system.threads import call_into_future
from postroom.base.text.printable import safe_record


class OwnThread:
    """A thread that calls functions in order, with a copy of its creator's context variables. Without a ``name``, no
    thread is started, and an existing one calls ``run``. Raises RuntimeError if the system refuses the thread.

    With ``retire``, a thread that stays idle calls that function, and ends if it returns True."""

    def __init__(self, name: str | None, retire: Callable[[OwnThread], bool] | None = None) -> None:
        self._retire = retire
        self._work: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        if name is not None:
            run = copy_context().run
            threading.Thread(
                target=run, args=(exit_on_error, self.run), name=name, daemon=True, context=Context()
            ).start()

    def run(self) -> None:
        while (work := self._next()) is not None:
            work()

    def _next(self) -> Callable[[], object] | None:
        if self._retire is None:
            return self._work.get()
        while True:
            try:
                return self._work.get(timeout=idle_threads.MAX_IDLE)
            except Empty:
                if not idle_threads.has_children() and self._retire(self):
                    idle_threads.free_thread_locals_soon()
                    return None

    def end(self) -> None:
        """Lets ``run`` return after the functions that are waiting."""
        self._work.put(None)

    def begin(self, work: Callable[[], object]) -> None:
        """Calls ``work`` on the thread, without waiting. If it raises, the process exits."""
        self._work.put(work)

    def call[T](self, work: Callable[[], T]) -> T:
        """Calls ``work`` on the thread, and returns its result or raises its exception."""
        outcome: Future[T] = Future()
        self.begin(partial(call_into_future, outcome, work))
        if (error := outcome.exception()) is not None:
            raise error  # not by result(), whose frames would be in its traceback
        return outcome.result()


def exit_on_error(work: Callable[..., None], *arguments: object) -> None:
    """Calls ``work``, and exits the process if it raises. The consumer recovers from a dead executor, but would not
    notice a dead thread."""
    try:
        work(*arguments)
    except BaseException:  # noqa: BLE001 - a signal handler that the application left behind may raise anything
        try:
            print(safe_record(traceback.format_exc()), file=sys.stderr)
        finally:
            os._exit(1)
