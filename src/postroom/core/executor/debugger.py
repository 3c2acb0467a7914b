"""Lets a handler use ``breakpoint()`` or pdb under ``postroom worker --reload``.

When a debugger starts, the consumer lifts the time limits in its executor and replaces that executor. So the prompt
holds up no further events, and none inherits pdb's trace function or its handler for Ctrl-C.
"""

import fcntl
import os
import sys
import threading
import time
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

from .protocol import DebuggerStarted
from .slot import Slot

POLL_INTERVAL: Final = 0.05  # seconds between the checks whether a debugged event has ended


class DebuggerSupport:
    """Notices a debugger, and lets one thread of the worker at a time have the terminal."""

    def __init__(self, slots: Callable[[], list[Slot]], send: Callable[..., None]) -> None:
        self.was_used = False
        self._slots = slots
        self._send = send
        self._pid = os.getpid()
        self._thread_with_terminal: int | None = None

    def install(self) -> None:
        """Patches ``sys.breakpointhook``, and ``sys.audit``, which pdb calls when it starts. An audit hook would see
        both, but it slows down the jobs."""
        audit = sys.audit
        breakpoint_hook = sys.breakpointhook
        prepare = self._prepare

        def notice_pdb(event: str, /, *arguments: Any) -> None:
            if event == "pdb.Pdb":
                prepare()
            audit(event, *arguments)

        class BreakpointHook:
            @property  # A method would add a frame, and the debugger would stop in it.
            def __call__(self) -> Callable[..., Any]:
                if os.environ.get("PYTHONBREAKPOINT") != "0":
                    prepare()
                return breakpoint_hook

        sys.audit = notice_pdb
        sys.breakpointhook = BreakpointHook()

    def _prepare(self) -> None:
        if os.getpid() != self._pid:
            return
        if not self.was_used:
            self.was_used = True
            self._send(DebuggerStarted())
        sys.stdout = sys.__stdout__  # Celery redirects it to the log.
        # A thread that a handler has started has no slot. It must not wait: its handler may have the terminal.
        slots = [slot for slot in self._slots() if slot.runs_on_this_thread()]
        if slots and self._thread_with_terminal != threading.get_ident():
            self._take_terminal(slots)

    def _take_terminal(self, slots: list[Slot]) -> None:
        """Waits until no other debugger reads the keyboard, and keeps the others out until these slots are empty."""
        try:
            terminal = os.open(os.ttyname(0), os.O_RDONLY | os.O_NOCTTY)
        except OSError:  # The input is a pipe, or another user's terminal.
            return
        fcntl.flock(terminal, fcntl.LOCK_EX)
        self._thread_with_terminal = threading.get_ident()
        threading.Thread(
            target=self._release, args=(terminal, slots), name="postroom-debugger", daemon=True, context=Context()
        ).start()

    def _release(self, terminal: int, slots: list[Slot]) -> None:
        while any(slot.place for slot in slots):
            time.sleep(POLL_INTERVAL)
        self._thread_with_terminal = None
        os.close(terminal)
