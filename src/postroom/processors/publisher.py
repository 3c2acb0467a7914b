"""Publishes what a processor collects in memory, so that requests never wait for the broker."""

import logging
import os
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from typing import ClassVar, Generic, TypeVar
from uuid import uuid4

from postroom import Queue, queue_json_publish
from postroom.errors import WrongPayload
from postroom.extensions.django_guard import in_test_environment

log = logging.getLogger("postroom")

LAST_TRIES = 10.0
"""Seconds. How long an ending process keeps trying to publish."""
PAUSE = 0.5
"""Seconds between these tries."""

T = TypeVar("T")


class BackgroundPublisher(ABC, Generic[T]):
    """A thread publishes what ``take`` returns, every few seconds and when the process ends.

    A subclass collects. It calls ``start`` whenever it has something to publish.
    """

    what: ClassVar[str]
    """For the log, such as "page views"."""
    period: ClassVar[float]
    queue: Queue[T]

    def __init__(self) -> None:
        self.reset()
        os.register_at_fork(after_in_child=self.reset)  # the parent publishes what it has collected

    def reset(self) -> None:
        """Forgets everything. Subclasses do this for what they collect."""
        self._unsent: deque[tuple[str, T]] = deque()
        self._publishing = threading.Lock()
        self._starting = threading.RLock()  # a signal handler may collect something while its thread has the lock
        self._thread: threading.Thread | None = None

    @abstractmethod
    def take(self) -> list[T]:
        """Removes all that was collected, and returns it as payloads."""

    def start(self) -> None:
        """Starts the thread, unless it runs. Tests call ``publish`` instead: a thread could outlive them, and
        publish to the real broker."""
        if self._thread is not None or in_test_environment():
            return
        with self._starting:
            if self._thread is None:
                # Not a daemon: at its end, Python waits for this thread, which publishes what is left.
                name = f"postroom-{self.queue.name}"
                thread = threading.Thread(target=self._publish_regularly, name=name, daemon=False)
                thread.start()
                self._thread = thread

    def _publish_regularly(self) -> None:
        main = threading.main_thread()
        failing = False
        ended = None
        while ended is None or (failing and time.monotonic() < ended + LAST_TRIES):
            if ended is None:
                main.join(self.period)
                if not main.is_alive():
                    ended = time.monotonic()
            else:
                time.sleep(PAUSE)
            try:
                self.publish()
            except Exception:  # the application's own functions around a publish may raise anything
                if not failing:
                    log.warning("%s wait in memory until they can be published", self.what, exc_info=True)
                failing = True
            else:
                failing = False
        if failing:
            lost = len(self._unsent) + len(self.take())
            log.warning(
                "%s were lost, because this process ended before %d events could be published", self.what, lost
            )

    def publish(self) -> None:
        """Publishes now what has been collected. For tests, where nothing else does it: otherwise it happens every
        few seconds, and at the process's end. Raises BrokerError; then it is published later."""
        with self._publishing:
            self._publish_unsent()
            # Only once: what is collected meanwhile, perhaps because of this, waits for the next time.
            self._unsent.extend((uuid4().hex, payload) for payload in self.take())
            self._publish_unsent()

    def _publish_unsent(self) -> None:
        while self._unsent:
            event_id, payload = self._unsent[0]
            try:
                # After PublishUnknown it is published again with the same id, and counted once.
                queue_json_publish(self.queue, payload, event_id=event_id)
            except WrongPayload as error:
                log.error("an event with %s is lost: %s", self.what, error)
            self._unsent.popleft()
