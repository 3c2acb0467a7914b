"""Starts and ends the application's lifespans in a process that runs handlers."""

import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any

from postroom.base import exception_text
from postroom.base.text.printable import safe_record
from postroom.core.runtime.handler_loop import OnLoop
from postroom.core.runtime.runtime import current

from .runner import around_start

if TYPE_CHECKING:
    from postroom.core.queues.lifespan import Lifespan


class Lifespans:
    """The lifespans that this process has started.

    An executor gives ``on_timeout``, which another thread calls with the reason if a start takes too long. An
    executor also exits if a lifespan ends early, so that the consumer replaces it."""

    def __init__(self, on_timeout: Callable[[str], None] | None = None) -> None:
        self._on_timeout = on_timeout
        self._stack = ExitStack()
        self._closing = False

    def start(self) -> None:
        """Starts the lifespans that are not running, in the order of their declaration. Raises what one raises."""
        for lifespan in list(current().registry.lifespans.values()):
            if lifespan.is_running:
                continue
            timer = threading.Timer(lifespan.timeout, self._timed_out, (lifespan,))
            if self._on_timeout is not None:
                Context().run(timer.start)
            try:
                with around_start():
                    self._start(lifespan)
            except Exception as error:
                error.add_note(f"The lifespan {lifespan.name} raised this error at startup.")
                raise
            finally:
                timer.cancel()

    def stop(self) -> None:
        """Ends the lifespans in reverse order. Raises what one raises, after the others have ended too."""
        self._closing = True
        if current().registry.lifespans:
            with around_start():
                self._stack.close()

    def _start(self, lifespan: Lifespan[Any]) -> None:
        if not lifespan.is_async:
            self._stack.enter_context(lifespan.run())
            return
        manager = OnLoop(lifespan.arun)
        self._stack.enter_context(manager)
        if self._on_timeout is not None:
            manager.ended.add_done_callback(partial(self._ended, lifespan.name))

    def _timed_out(self, lifespan: Lifespan[Any]) -> None:
        assert self._on_timeout is not None
        self._on_timeout(
            f"the lifespan {lifespan.name} has not started within {lifespan.timeout:g} s: check what it waits for, "
            "or give it more time with lifespan(…, timeout=SECONDS)"
        )

    def _ended(self, name: str, ended: Future[None]) -> None:
        if self._closing:
            return
        error = ended.exception()
        traceback = "" if error is None else exception_text.startup_traceback(error)
        try:
            record = f"postroom: the lifespan {name} has ended early, so its executor exits\n{traceback}"
            print(safe_record(record), file=sys.stderr)
            sys.stderr.flush()
        finally:
            os._exit(1)
