"""Does the housekeeping that the consumer asks for: forwards the outboxes' leftovers, and deletes what has expired.

Each chore is a generator that does one small batch in each step. It runs on a thread and on connections of its own,
which exist only while it has work. So an event never waits for more than one batch.
"""

import logging
import operator
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from contextvars import Context
from functools import partial
from typing import Final

from postroom.base.system import process_hooks
from postroom.base.system.threads import in_background
from postroom.base.system.windows import register_at_fork
from postroom.core.runtime.extension import Chore, Extension
from postroom.core.runtime.runtime import current, new_broker, settings
from postroom.errors import PostroomError
lazy from postroom.core.relay.drain import Attempts
lazy from postroom.core.relay.leftovers import forward_leftovers, leave
lazy from postroom.core.relay.sources import sources
lazy from postroom.core.relay.stray_calls import StrayCalls

log = logging.getLogger("postroom")

# A cleanup rests as long as its last batch took, within these bounds. That leaves the database to the application.
MIN_REST: Final = 0.01  # longer than the pauses of a process that waits for SQLite's write lock
MAX_REST: Final = 5.0

PAUSE_TIMEOUT: Final = 2.0
"""Seconds that an exit or a fork waits for the current batches."""

STRAY_CALLS: Final = "calls by name"


class _Paused(BaseException):
    """Ends a cleanup before it is complete."""


class Housekeeping:
    """The housekeeping of one process. Its methods return at once, and ignore a request that is still being served.
    A pause ends the chores after their current batch, and the consumer's next request continues them. Each thread
    passes its work to ``run``."""

    def __init__(self, run: Callable[[Callable[[], None]], None] = operator.call) -> None:
        self._run = run
        self._threads: dict[str, threading.Thread] = {}
        self._forking_threads: set[int] = set()
        self._has_stopped = False
        self._relay = ""
        self._failing: set[str] = set()
        self._attempts: Attempts | None = None
        self._stray_calls: StrayCalls | None = None
        # No thread may be using SQLite when a job forks: see ``BackgroundRelay.pause``.
        # A job's time limit may raise inside these hooks. So they share no lock, and the pause ends in one step.
        process_hooks.stop_before_fork(self._pause_for_fork)
        register_at_fork(after_in_parent=self._forking_threads.clear, after_in_child=self._threads.clear)

    def forward(self, relay: str) -> None:
        """Forwards the leftovers of each outbox, as the relay ``relay``. A database that hangs delays no other.
        Also forwards the calls that wait under a former name, or under that of a job on a shared queue."""
        self._start_stray_calls()
        if current().database is not None or settings().outbox is not None:
            self._relay = relay
            self._start("outboxes", self._forward)

    def wait_for_stray_calls(self) -> None:
        """Forwards the calls that wait under a job's name. It blocks for up to ``publish_timeout``."""
        self._start_stray_calls()
        thread = self._threads.get(STRAY_CALLS)
        if thread is not None and thread.is_alive():
            thread.join(settings().publish_timeout)

    def clean_up(self, done: Callable[[], None]) -> None:
        """Deletes what has expired, and then calls ``done`` on another thread, unless a pause comes first."""
        self._start("cleanup", partial(self._clean_up, done))

    def stop(self, is_shutdown: bool) -> None:
        """Waits for the current batches, because an exit in the middle of one would forward its events twice. If the
        consumer shuts down too, it no longer counts as a relay."""
        self._has_stopped = True
        self._wait_for_batches()
        if is_shutdown and self._relay:
            with suppress(Exception):  # the heartbeat soon counts as dead anyway
                in_background(self._leave).result(PAUSE_TIMEOUT)

    def _is_paused(self) -> bool:
        return self._has_stopped or bool(self._forking_threads)

    def _pause_for_fork(self) -> None:
        self._forking_threads.add(threading.get_ident())
        self._wait_for_batches()

    def _wait_for_batches(self) -> None:
        deadline = time.monotonic() + PAUSE_TIMEOUT
        while time.monotonic() < deadline and (running := self._running()):
            running[0].join(deadline - time.monotonic())

    def _running(self) -> list[threading.Thread]:
        threads = list(self._threads.values())
        return [thread for thread in threads if thread.is_alive() and thread is not threading.current_thread()]

    def _start(self, name: str, work: Callable[[], None]) -> None:
        if self._is_paused() or (name in self._threads and self._threads[name].is_alive()):
            return
        thread = threading.Thread(
            target=self._try,
            args=(name, partial(self._run, work)),
            name=f"postroom-{name}",
            daemon=True,
            context=Context(),
        )
        self._threads[name] = thread
        try:
            thread.start()
        except RuntimeError as error:  # the process may have no more threads
            text = "background maintenance (%s) cannot start, which affects no job, and is tried again later: %s"
            log.warning(text, name, error)

    def _try(self, name: str, work: Callable[[], None]) -> None:
        """Calls ``work``. Only the first of its consecutive failures is logged."""
        try:
            work()
        except Exception as error:  # the application's code runs when it connects
            if name not in self._failing:
                trace = None if isinstance(error, PostroomError) else error
                text = "background maintenance (%s) has failed, which affects no job, and is tried again later: %s"
                log.warning(text, name, error, exc_info=trace)
            self._failing.add(name)
        else:
            self._failing.discard(name)

    def _forward(self) -> None:
        self._attempts = self._attempts or Attempts()
        for source in sources():
            chore = partial(forward_leftovers, source, self._relay, self._attempts)
            self._start(f"outbox {source.name}", partial(self._run_without_rests, chore))

    def _start_stray_calls(self) -> None:
        registry = current().registry
        if registry.successors or any(queue.is_shared for queue in list(registry.queues.values())):
            self._start(STRAY_CALLS, self._forward_stray_calls)

    def _forward_stray_calls(self) -> None:
        self._stray_calls = self._stray_calls or StrayCalls()
        self._run_without_rests(self._stray_calls.forward)

    def _leave(self) -> None:
        for source in sources():
            if source.used:
                leave(source, self._relay)

    def _run_without_rests(self, chore: Chore) -> None:
        with closing(chore()) as batches:
            for _ in batches:
                if self._is_paused():
                    return

    def _clean_up(self, done: Callable[[], None]) -> None:
        with suppress(_Paused):
            self._try("finding what has expired", self._clean_all_stores)
            done()

    def _clean_all_stores(self) -> None:
        configured = settings()
        extensions = current().extensions
        with closing(new_broker(configured.broker, configured.secrets)) as broker:
            for extension in extensions.select(Extension.cleanups, extensions.cleaning):
                for name, chore in extension.cleanups(broker):
                    self._try(name, partial(self._run_with_rests, chore))
            # This comes last, because it returns the space that the others have freed.
            self._try("cleaning the broker", partial(self._run_with_rests, broker.clean_up))

    def _run_with_rests(self, chore: Chore) -> None:
        with closing(chore()) as batches:
            began = time.monotonic()
            for _ in batches:
                self._rest(min(max(MIN_REST, time.monotonic() - began), MAX_REST))
                began = time.monotonic()

    def _rest(self, seconds: float) -> None:
        """Sleeps in short steps, and raises _Paused as soon as it notices a pause."""
        end = time.monotonic() + seconds
        while not self._is_paused():
            remaining = end - time.monotonic()
            if remaining <= 0:
                return
            time.sleep(min(remaining, MIN_REST))
        raise _Paused
