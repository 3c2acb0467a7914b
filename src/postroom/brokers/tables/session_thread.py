"""The base of a session's thread: it waits for work, retries after errors, and reports to the loop."""

import asyncio
import logging
import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, ClassVar

from postroom.brokers.lines.store import LineStore
from postroom.brokers.lines.subscription import KeyedSubscription
from postroom.brokers.session import Delivery
from postroom.errors import BrokerError

from .claims import Pause, TableSubscription
from .commands import CommandQueue, SessionCommand
from .error_backoff import ErrorBackoff
from .session import TableSession
from .subscriptions import TableSubscriptions


class SessionThread[S: TableSubscription](ABC):
    """The daemon thread that does the database work of a ``TableSession``.

    A subclass implements the abstract methods, and calls those from ``_entered`` to ``_post``. ``kind`` names the
    thread and its logger, and ``database`` appears in messages."""

    errors: ClassVar[tuple[type[Exception], ...]]
    """The exceptions of ``_work`` and ``_leave`` that ``_failed`` handles. Any other exception ends the thread."""

    def __init__(self, kind: str, database: str, loop: asyncio.AbstractEventLoop, session: TableSession) -> None:
        self.commands = CommandQueue()
        self.keyed: dict[str, KeyedSubscription] = {}
        """The subscriptions to queues with lines, by queue. Only the thread changes them."""
        self._session = session
        self._kind = kind
        self._database = database
        self._loop = loop
        self._thread: threading.Thread | None = None
        self._started: asyncio.Future[None] = loop.create_future()
        self._stopped: asyncio.Future[None] = loop.create_future()
        self._stopping = False
        # Only the thread uses these.
        self._subscriptions = TableSubscriptions[S]()
        self._generation = 0
        self._taken: list[SessionCommand] = []  # and not yet carried out
        self._trouble = ErrorBackoff(logging.getLogger(f"postroom.{kind}"))
        self._backoff = 0.0

    # Called on the loop.

    def start(self) -> asyncio.Future[None]:
        """Starts the thread. The future is done when the session is registered; it fails with BrokerError."""
        if self._thread is None:
            self._thread = threading.Thread(
                target=self._run, name=f"postroom-{self._kind}-session", daemon=True, context=Context()
            )
            self._thread.start()
        return self._started

    def stop(self) -> asyncio.Future[None]:
        """Tells the thread to run the remaining commands, give back its events and unregister. Returns a future that
        is done when it has."""
        self._stopping = True
        if self._thread is None and not self._stopped.done():
            self._stopped.set_result(None)
        self.commands.interrupt()
        return self._stopped

    @property
    def troubled(self) -> bool:
        """Whether the thread is backing off after a database error."""
        return self._backoff > 0

    def active_lines(self) -> dict[str, KeyedSubscription]:
        """Returns the entries of ``keyed`` whose subscriptions are active. The thread calls it too."""
        keyed = self.keyed
        if not keyed:
            return {}
        queues = (subscription.queue for subscription in self._subscriptions.active())
        return {queue: keyed[queue] for queue in queues if queue in keyed}

    @abstractmethod
    def takes(self, queue: str) -> list[str]:
        """Returns the lanes of a queue without lines from which this session claims. In SQLite a queue has one, with
        its name."""

    # All below runs in the thread. First, the methods that each broker implements.

    @abstractmethod
    def _work(self) -> None:
        """Does the work that is due. If the session is not registered, first registers it with its subscriptions, and
        calls ``_entered``."""

    @abstractmethod
    def _next_work(self) -> float:
        """Returns the ``time.monotonic`` time at which the thread must next do work, even if no command arrives."""

    @abstractmethod
    def _sleep(self, seconds: float) -> None:
        """Sleeps for ``seconds``, or until a command (``commands.sleep``) or a notification arrives."""

    @abstractmethod
    def _failed(self, error: Exception) -> tuple[str, bool]:
        """Handles an error of ``_work`` or ``_leave``: prepares the retry, and calls ``_lose`` if the held events are
        lost. Returns a message, and whether the database was only locked. Before the first registration, raises
        BrokerError for a permanent error."""

    @abstractmethod
    def _leave(self) -> None:
        """Runs the last commands, gives back the held events and unregisters, if the session is registered."""

    @abstractmethod
    def _close(self) -> None:
        """Disconnects."""

    # Helpers for subclasses.

    def _entered(self) -> None:
        """Reports to the loop that the session is registered, for the first time or after a loss."""
        if self._started.done():
            self._post(self._session.tell, lambda listener: listener.on_reconnect())
        self._post(_answer, self._started, None)

    def _update_keyed(self, subscription: TableSubscription, new_store: Callable[[], LineStore]) -> None:
        """Creates, changes or removes the entry of ``keyed`` for a subscription."""
        keyed = self.keyed.get(subscription.queue)
        if subscription.demand is None:
            if keyed is not None:
                # The loop's thread may be reading the old dictionary.
                self.keyed = {queue: other for queue, other in self.keyed.items() if other is not keyed}
                keyed.store.withdraw()
        elif keyed is None:
            recall = partial(self._recall, subscription.queue)
            keyed = KeyedSubscription(new_store(), subscription.prefetch, subscription.demand, recall)
            self.keyed[subscription.queue] = keyed
        elif (keyed.prefetch, keyed.demand) != (subscription.prefetch, subscription.demand):
            keyed.change(subscription.prefetch, subscription.demand)

    def _recall(self, queue: str, deliveries: set[Delivery]) -> None:
        self._post(self._session.tell, lambda listener: listener.on_recall(queue, deliveries.__contains__))

    def _report_pause(self, subscription: TableSubscription, pause: Pause | None) -> None:
        """Tells the loop if the queue's pause or hold has begun, changed or ended."""
        reported = subscription.paused_until if subscription.paused else 0.0
        until = 0.0 if pause is None else pause.until
        if until != reported:
            subscription.paused = pause is not None
            subscription.paused_until = until
            self._post(self._session.paused, subscription.queue, pause)

    def _next_round(self) -> float:
        """Returns the monotonic time at which the next round of ``keyed`` is due."""
        return min((keyed.due for keyed in self.active_lines().values()), default=math.inf)

    def _is_idle(self, subscription: S) -> bool:
        """Returns whether a subscription and its lines, if it has any, need nothing until an event arrives."""
        if not subscription.is_idle:
            return False
        keyed = self.keyed.get(subscription.queue)
        if keyed is None:
            return True
        return keyed.due == math.inf and (keyed.is_drained or not keyed.prefetch)

    def _take_commands(self) -> list[SessionCommand]:
        """Returns the commands to run, including those of an earlier turn that failed. Answers False to those whose
        deliveries are lost, and leaves them out."""
        for command in self.commands.take():
            if command.generation in (None, self._generation):
                self._taken.append(command)
            else:
                self._answer(command, result=False)  # it is for a delivery that is no longer ours
        return self._taken

    def _carried_out(self, results: Sequence[object]) -> None:
        """Answers each taken command with its result, which may be a ``Refused``."""
        taken, self._taken = self._taken, []
        for command, result in zip(taken, results, strict=True):
            self._answer(command, result)

    def _lose(self, why: str, exclusive_until: float = 0.0) -> None:
        """Reports that the session has lost its events and must register again, and drops the commands about them.
        For ``exclusive_until``, see ``Session``."""
        self._generation += 1
        self.keyed = {}
        for command in self._taken:
            if command.generation is not None:
                self._answer(command, result=False)
        self._taken = [command for command in self._taken if command.generation is None]
        self._post(self._session.lost, why, exclusive_until)

    def _post(self, call: Callable[..., object], *values: object) -> None:
        """Schedules a call on the loop. Calls run in the order in which they were posted."""
        with suppress(RuntimeError):  # the loop was closed, which ``_run`` notices
            self._loop.call_soon_threadsafe(call, *values)

    # The main loop.

    def _run(self) -> None:
        failure: BrokerError | None = None
        try:
            while not self._stopping and not self._loop.is_closed():
                self._wait()
                self._attempt()
            self._try_to_leave()
        except BrokerError as error:
            failure = error
        except Exception as error:  # noqa: BLE001 - our bug: the loop raises it, and the consumer ends
            self._post(_raise, error)
        finally:
            self._end(failure)

    def _wait(self) -> None:
        """Blocks until there is work, or until the backoff after an error has passed."""
        retry_at = time.monotonic() + self._backoff
        while not self._stopping:
            seconds_left = (retry_at if self._backoff else self._next_turn()) - time.monotonic()
            if seconds_left <= 0:
                return
            self._sleep(seconds_left)

    def _next_turn(self) -> float:
        return 0.0 if self._taken else min(self._next_work(), self.commands.due())

    def _attempt(self) -> None:
        """Runs ``_work`` once. Passes one of ``errors`` to ``_failed`` and sets the backoff, which a success
        resets."""
        try:
            self._work()
        except self.errors as error:
            generation = self._generation
            why, locked = self._failed(error)
            is_lost = self._generation != generation  # The consumer logs a loss.
            self._backoff = self._trouble.failed(why, locked=locked, reported=is_lost)
        else:
            self._backoff = 0.0
            self._trouble.over(self._database)

    def _try_to_leave(self) -> None:
        try:
            self._leave()
        except self.errors as error:
            self._trouble.log.warning(
                "the worker could not disconnect cleanly: %s. Its unfinished jobs return to their queues "
                "automatically",
                self._failed(error)[0],
            )

    def _end(self, failure: BrokerError | None) -> None:
        """Fails the remaining commands, disconnects, and resolves the futures, however the thread has ended."""
        self._generation += 1
        for command in self._take_commands():
            self._answer(command, result=False)
        self._close()
        self.commands.close()
        self._post(_fail, self._started, failure or BrokerError(f"closed before {self._database} could be used"))
        self._post(_answer, self._stopped, None)

    def _answer(self, command: SessionCommand, result: object) -> None:
        if command.answer is not None:
            self._post(_answer, command.answer, result)


def _raise(error: Exception) -> None:
    raise error


def _answer(future: asyncio.Future[Any], value: object) -> None:
    if not future.done():
        future.set_result(value)


def _fail(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
        future.exception()  # or asyncio would log "exception was never retrieved"
