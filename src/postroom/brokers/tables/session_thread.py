"""The thread of a session: it waits, tries again after errors, and talks with the loop. Each broker adds the work."""

import asyncio
import logging
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, ClassVar

from postroom.errors import BrokerError

from .commands import Command, CommandQueue
from .session import TableSession
from .trouble import Trouble


class SessionThread(ABC):
    """Works in the database for a ``TableSession``. It never keeps the interpreter from ending.

    A broker writes the methods from ``takes`` to ``_close``, and calls those from ``_entered`` to ``_post``.
    ``kind`` names the thread and its logger, ``database`` is for messages."""

    errors: ClassVar[tuple[type[Exception], ...]]
    """What ``_work`` and ``_leave`` may raise. Anything else ends the thread."""

    def __init__(self, kind: str, database: str, loop: asyncio.AbstractEventLoop, session: TableSession) -> None:
        self.commands = CommandQueue()
        self._session = session
        self._kind = kind
        self._database = database
        self._loop = loop
        self._thread: threading.Thread | None = None
        self._started: asyncio.Future[None] = loop.create_future()
        self._stopped: asyncio.Future[None] = loop.create_future()
        self._stopping = False
        # The thread's own.
        self._epoch = 0
        self._taken: list[Command] = []  # and not yet carried out
        self._trouble = Trouble(logging.getLogger(f"postroom.{kind}"))
        self._rest = 0.0

    # Called on the loop.

    def start(self) -> asyncio.Future[None]:
        """Starts the thread. The future is done when the session is registered; it fails with BrokerError."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name=f"postroom-{self._kind}-session", daemon=True)
            self._thread.start()
        return self._started

    def stop(self) -> asyncio.Future[None]:
        """Carries out all commands, gives back what is in hand, unregisters. The future is done when that is."""
        self._stopping = True
        if self._thread is None and not self._stopped.done():
            self._stopped.set_result(None)
        self.commands.interrupt()
        return self._stopped

    @property
    def troubled(self) -> bool:
        """The database cannot be used at present, which has been logged; it is tried again."""
        return self._rest > 0

    @abstractmethod
    def takes(self, queue: str) -> list[str]:
        """The lanes of this queue whose events this session takes. In SQLite a queue has one, with its name."""

    # All below runs in the thread. First what each broker does.

    @abstractmethod
    def _work(self) -> None:
        """Does what is to be done now. If the session is not registered, registers it first, with its subscriptions,
        and calls ``_entered``."""

    @abstractmethod
    def _next_work(self) -> float:
        """When there is something to do without a command, by ``time.monotonic``."""

    @abstractmethod
    def _sleep(self, seconds: float) -> None:
        """Until there is a command (``commands.sleep``), others wake this session, or the time is over."""

    @abstractmethod
    def _failed(self, error: Exception) -> tuple[str, bool]:
        """``_work`` or ``_leave`` has raised this. Does what may help the next try, and calls ``_lose`` if the events
        in hand are lost. Returns what has happened, and whether the database was only locked. Before the first
        registration, raises BrokerError for what only a person can mend."""

    @abstractmethod
    def _leave(self) -> None:
        """If the session is registered: carries out the last commands, gives back what is in hand, unregisters."""

    @abstractmethod
    def _close(self) -> None:
        """Disconnects."""

    # What a broker calls.

    def _entered(self) -> None:
        """The session is registered, for the first time or again."""
        if self._started.done():
            self._post(self._session.regained)
        self._post(_answer, self._started, None)

    def _take_commands(self) -> list[Command]:
        """Those to be carried out, also what an earlier turn has taken before it failed."""
        for command in self.commands.take():
            if command.epoch in (None, self._epoch):
                self._taken.append(command)
            else:
                self._answer(command, False)  # it is for a delivery that is no longer ours
        return self._taken

    def _carried_out(self, results: Sequence[object]) -> None:
        """Answers all commands that were taken. A result may be ``Refused``."""
        taken, self._taken = self._taken, []
        for command, result in zip(taken, results, strict=True):
            self._answer(command, result)

    def _lose(self, why: str, exclusive_until: float = 0.0) -> None:
        """What was in hand is no longer the session's, which must register again. ``exclusive_until``: see
        ``Session``."""
        self._epoch += 1
        for command in self._taken:
            if command.epoch is not None:
                self._answer(command, False)
        self._taken = [command for command in self._taken if command.epoch is None]
        self._post(self._session.lost, why, exclusive_until)

    def _post(self, call: Callable[..., object], *values: object) -> None:
        """Has the loop call it. All calls come in order."""
        with suppress(RuntimeError):  # the loop was closed, which ``_run`` notices
            self._loop.call_soon_threadsafe(call, *values)

    # The rest is the same for all.

    def _run(self) -> None:
        failure: BrokerError | None = None
        try:
            while not self._stopping and not self._loop.is_closed():
                self._wait()
                self._attempt()
            self._say_goodbye()
        except BrokerError as error:
            failure = error
        except Exception as error:  # noqa: BLE001 - our bug: the loop raises it, and the consumer ends
            self._post(_raise, error)
        finally:
            self._end(failure)

    def _wait(self) -> None:
        """Returns when there is something to do, or what was wrong may be mended."""
        rested = time.monotonic() + self._rest
        while not self._stopping:
            left = (rested if self._rest else self._next_turn()) - time.monotonic()
            if left <= 0:
                return
            self._sleep(left)

    def _next_turn(self) -> float:
        return 0.0 if self._taken else min(self._next_work(), self.commands.due())

    def _attempt(self) -> None:
        """If it fails, has ``_wait`` rest for a while."""
        try:
            self._work()
        except self.errors as error:
            epoch = self._epoch
            why, locked = self._failed(error)
            self._rest = self._trouble.rest(why, locked, told=self._epoch != epoch)  # the consumer logs a loss
        else:
            self._rest = 0.0
            self._trouble.over(self._database)

    def _say_goodbye(self) -> None:
        try:
            self._leave()
        except self.errors as error:
            self._trouble.log.warning("%s; events in hand come back by themselves", self._failed(error)[0])

    def _end(self, failure: BrokerError | None) -> None:
        """The thread's last act, also when it could not begin."""
        self._epoch += 1
        for command in self._take_commands():
            self._answer(command, False)
        self._close()
        self.commands.close()
        self._post(_fail, self._started, failure or BrokerError(f"closed before {self._database} could be used"))
        self._post(_answer, self._stopped, None)

    def _answer(self, command: Command, result: object) -> None:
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
        future.exception()  # nobody may be waiting any more; without this, asyncio would complain
