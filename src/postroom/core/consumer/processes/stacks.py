"""Asks an executor for the stacks of its handlers. Its answer also proves that no handler holds the GIL."""

import asyncio
from collections.abc import Callable
from typing import Final

from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import STACKS, Down, GetStacks

from .workload import Workload

PROBE_AFTER: Final = 50
"""The checks (5 s) after which a silent executor is asked for its stacks. Formatting them is slow."""
ANSWER_TIMEOUT: Final = 1.0
"""Seconds after which an executor that has not sent its stacks is assumed to hold the GIL in C."""
DUMP_SECONDS: Final = 0.2  # the time that such an executor gets to write its stacks after the signal


class HandlerStacks:
    """The latest stacks of one executor. ``send`` sends it a message, and ``signal`` a signal."""

    def __init__(self, workload: Workload, send: Callable[[Down], None], signal: Callable[[int], None]) -> None:
        self.latest: dict[InFlightEvent, str] = {}
        self._workload = workload
        self._send = send
        self._signal = signal
        self._silent_checks = 0
        self._late_events: set[InFlightEvent] = set()  # events that were past their soft limit at the last answer
        self._awaits_sign_of_life = False
        self._callbacks: dict[InFlightEvent, Callable[[str], None]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def fetch(self, event: InFlightEvent, on_stack: Callable[[str], None]) -> None:
        """Calls ``on_stack`` with the stack of the event's handler. If the executor does not answer in time, it gets
        the stacks of all threads instead, and if the event has ended, an empty string."""
        self._callbacks[event] = on_stack
        if self._timer is None:
            self._send(GetStacks())
            self._timer = asyncio.get_running_loop().call_later(ANSWER_TIMEOUT, self._on_silence)

    def _on_silence(self) -> None:
        self._signal(STACKS)
        self._timer = asyncio.get_running_loop().call_later(DUMP_SECONDS, self.flush)

    def flush(self) -> None:
        """Calls the waiting callbacks with what is known."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        callbacks = self._callbacks
        self._callbacks = {}
        dump = self._workload.scoreboard.take_dump() if callbacks else ""
        for event, on_stack in callbacks.items():
            on_stack(dump or self.latest.get(event, ""))

    def store(self, stacks: dict[int, str]) -> None:
        """Stores the stacks that the executor has reported, by the places of their events."""
        events = self._workload.events
        self._silent_checks = 0
        self._awaits_sign_of_life = False
        self._late_events = {slot.event for slot in self._workload.busy() if slot.past_limit >= 0}
        self.latest = {events[place]: stack for place, stack in stacks.items() if place in events}
        self.flush()

    def note_interruption(self, event: InFlightEvent) -> None:
        """Asks for a sign of life once the event has passed its soft limit, which ``find_blocked_events`` needs."""
        if event not in self._late_events and not self._awaits_sign_of_life:
            self._awaits_sign_of_life = True
            self._send(GetStacks())

    def find_blocked_events(self) -> set[InFlightEvent]:
        """Returns the running events that may be overdue only because another one holds the GIL: the executor has not
        answered since their soft limit."""
        running_events: set[InFlightEvent] = set()
        for batch in self._workload.running():
            running_events.update(event for event in batch if event.cancelled is None)
        return (running_events & self._workload.overdue) - self._late_events

    def probe(self) -> int:
        """Counts a check, and returns the number of checks since the executor last answered. After ``PROBE_AFTER`` of
        them it asks for the stacks, as a sign of life."""
        self._silent_checks += 1
        if self._silent_checks == PROBE_AFTER:
            self._send(GetStacks())
        return self._silent_checks
