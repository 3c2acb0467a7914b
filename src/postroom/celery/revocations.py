"""Revokes tasks as Celery does: every executor remembers what is revoked, and drops such a task when it arrives.

Deleting the event would not do. The later tasks of a chain have no event yet, stamps are in the payload, and a chord
must learn that one of its tasks will not run. So revocations are entries of a stream that executors follow.

``terminate`` raises ``JobCancelled`` in the task, whatever ``signal`` says, and its process is killed after
``--kill-after``.
"""

import asyncio
import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary

from celery import Celery
from kombu.utils.functional import maybe_list
from msgspec import Struct

from postroom.base.signals import Drop
from postroom.base.system.threads import start
from postroom.base.system.windows import register_at_fork
from postroom.base.wire.headers import CRASHES
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reserved_names import CELERY_PREFIX
from postroom.errors import BrokerError, SettingsError
from postroom.extend import Attempt, Broker, DecodedEntry, Extension, Handler, TypedStream, broker, current, settings

from . import endings
from .message import headers_of

log = logging.getLogger("postroom")

STREAM: Final = "celery-revoked.stream"
STAND_IN: Final = "celery-revoked"  # the header of an event that only announces a revoked task
REMEMBERED_FOR: Final = 86400.0
MAX_REMEMBERED: Final = 100_000  # ids and stamps
CATCH_UP_TIMEOUT: Final = 10.0  # seconds between the warnings that a task waits for the earlier revocations
RETRY_INTERVAL: Final = 2.0

Key = str | tuple[str, str]
"""A task's id, or the name of a stamped header with one of its values."""


class Revocation(Struct, omit_defaults=True):
    """An entry of the stream. With ``terminate``, the tasks are stopped if they run."""

    keys: list[Key]
    terminate: bool = False


def revoke(keys: list[Key], terminate: bool) -> None:
    """Revokes the tasks with these ids or stamps in all executors, also in those that start later. With
    ``terminate``, running tasks are stopped. Raises PublishError."""
    revocation = Revocation(keys, terminate=terminate)
    if broker().other_processes:
        TypedStream(broker(), STREAM, Revocation).append(revocation, settings().publish_timeout)
    if not broker().other_processes or current() in _state_by_runtime:
        _get_revocation_state().add(revocation, time.time())


def stand_in(body: bytes) -> Message:
    """Returns the event that replaces a revoked task which is deleted. An executor stores the task's state, tells
    its chord and sends ``task_revoked``. The event has a new id, so the deletion does not affect it."""
    return Message(new_id(), body, {STAND_IN: True}, time.time())


def stamp_keys(stamps: Mapping[str, Any]) -> list[Key]:
    return [(header, str(value)) for header, values in stamps.items() for value in maybe_list(values) or ()]


class TaskRevocations(Extension):
    """Drops the revoked tasks of ``app`` instead of running them."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    def wrap(self, queue: str, handler: Handler) -> Handler:
        if not queue.startswith(CELERY_PREFIX):
            return handler
        revoked = _get_revocation_state()

        def unless_revoked(attempt: Attempt) -> Any:
            try:
                revoked.running.add(attempt)  # first, so that no revocation falls between the check and the run
                if STAND_IN in attempt.messages[0].headers or revoked.has(attempt):
                    self._announce(attempt)
                    raise Drop("it was revoked")
                return handler(attempt)
            finally:
                revoked.running.discard(attempt)

        return unless_revoked

    def _announce(self, attempt: Attempt) -> None:
        task, request = endings.describe(self._app, attempt.payload)
        if CRASHES not in attempt.messages[0].headers or not endings.has_ended(task, request):
            endings.revoke(task, request, "revoked")


class _RevocationState:
    """The revocations that this process knows of, and the attempts that run in it."""

    def __init__(self, source: Broker) -> None:
        self.running: set[Attempt] = set()
        self._broker = source
        self._since: OrderedDict[Key, float] = OrderedDict()
        self._has_stamps = False
        self._caught_up = threading.Event()
        if source.other_processes:
            start(lambda: asyncio.run(self._follow()), "postroom-revocations")
        else:
            self._caught_up.set()

    def has(self, attempt: Attempt) -> bool:
        while not self._caught_up.is_set() and not self._caught_up.wait(CATCH_UP_TIMEOUT):
            log.warning(
                "tasks wait, because the list of revoked tasks (the stream %s) cannot be read. Postroom keeps "
                "trying. Check the connection to the broker",
                STREAM,
            )
        if not self._since:
            return False
        oldest = time.time() - REMEMBERED_FOR
        return any(self._since.get(key, 0.0) > oldest for key in self._keys(attempt))

    def add(self, revocation: Revocation, published: float) -> None:
        for key in revocation.keys:
            self._has_stamps |= isinstance(key, tuple)
            self._since[key] = published
            self._since.move_to_end(key)
        while len(self._since) > MAX_REMEMBERED:
            self._since.popitem(last=False)

    def _keys(self, attempt: Attempt) -> list[Key]:
        stamps = headers_of(attempt.payload).get("stamps") if self._has_stamps else None
        return [attempt.events[0].id, *stamp_keys(stamps or {})]

    async def _follow(self) -> None:
        while True:
            try:
                await TypedStream(self._broker, STREAM, Revocation).follow(
                    self._on_record, REMEMBERED_FOR, self._caught_up.set
                )
            except (BrokerError, SettingsError) as error:
                log.debug("the stream %s cannot be read: %s", STREAM, error)
                if isinstance(error, BrokerError) and error.permanent and not self._caught_up.is_set():
                    # An account with least privilege cannot create the stream, and nothing is revoked without one.
                    self._caught_up.set()
                    log.warning("the broker refuses the stream %s, which revoke() needs: %s", STREAM, error)
                await asyncio.sleep(RETRY_INTERVAL)

    def _on_record(self, record: DecodedEntry[Revocation]) -> None:
        self.add(record.value, record.appended)
        if record.value.terminate and self._caught_up.is_set():
            self._terminate(set(record.value.keys))

    def _terminate(self, keys: set[Key]) -> None:
        for attempt in self.running.copy():
            if not keys.isdisjoint(self._keys(attempt)):
                self._broker.cancel_in_hand(attempt.queue, attempt.events[0].id)


# The key is the runtime, because each test has its own.
_state_by_runtime: Final[WeakKeyDictionary[object, _RevocationState]] = WeakKeyDictionary()
register_at_fork(after_in_child=_state_by_runtime.clear)


def _get_revocation_state() -> _RevocationState:
    if current() not in _state_by_runtime:
        _state_by_runtime[current()] = _RevocationState(broker())
    return _state_by_runtime[current()]
