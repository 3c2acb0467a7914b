"""Publishes what a processor collects in memory, so that requests never wait for the broker."""

import logging
import os
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from contextvars import Context
from typing import ClassVar
from uuid import uuid4

from django.conf import settings

from postroom import Queue, queue_json_publish
from postroom.django.toolkit import in_schema, in_test_environment
from postroom.errors import BrokerError, WrongPayload

log = logging.getLogger("postroom")

DEBUG_PERIOD = 0.05
"""Seconds between two publishes while Django's DEBUG is on. The development server gets no time to publish at exit,
because its reloader kills it."""
EXIT_RETRY_TIMEOUT = 10.0
"""Seconds for which an exiting process keeps trying to publish."""
EXIT_RETRY_INTERVAL = 0.5
"""Seconds between those attempts."""


class BackgroundPublisher[T](ABC):
    """Publishes what ``take`` returns from a background thread, every ``period`` seconds and at process exit.

    A subclass collects the data, and calls ``start`` whenever it has something to publish."""

    what: ClassVar[str]
    """What log messages call the collected data, such as "page views"."""
    period: ClassVar[float]
    queue: Queue[T]

    def __init__(self) -> None:
        self.reset()
        if hasattr(os, "register_at_fork"):  # Windows has no forks
            os.register_at_fork(after_in_child=self.reset)  # the parent publishes what it has collected

    def reset(self) -> None:
        """Discards the unsent payloads, the locks and the thread. Subclasses also discard what they have
        collected."""
        self._unsent: deque[tuple[str, str, T]] = deque()
        self._publishing = threading.Lock()
        self._starting = threading.RLock()  # a signal handler may collect something while its thread has the lock
        self._thread: threading.Thread | None = None

    @abstractmethod
    def take(self) -> list[tuple[str, T]]:
        """Removes all that was collected, and returns it as payloads. Each comes with the schema of django-tenants in
        which it is to be stored, or "" for the public one."""

    def start(self) -> None:
        """Starts the thread unless it is running. Does nothing in tests, which call ``publish`` instead: a thread
        could outlive them and publish to the real broker."""
        if self._thread is not None or in_test_environment():
            return
        with self._starting:
            if self._thread is None:
                # Not a daemon, so that Python waits at exit until this thread has published the rest.
                name = f"postroom-{self.queue.name}"
                thread = threading.Thread(target=self._publish_regularly, name=name, daemon=False, context=Context())
                thread.start()
                self._thread = thread

    def _publish_regularly(self) -> None:
        """Publishes every ``period`` seconds until the main thread ends, and then once more. If that fails, it
        retries for ``EXIT_RETRY_TIMEOUT`` seconds, unless the error is permanent."""
        main = threading.main_thread()
        failing = False
        ended_at = None
        while ended_at is None or (failing and time.monotonic() < ended_at + EXIT_RETRY_TIMEOUT):
            if ended_at is None:
                is_debug = settings.configured and settings.DEBUG
                main.join(DEBUG_PERIOD if is_debug and not failing else self.period)
                if not main.is_alive():
                    ended_at = time.monotonic()
            else:
                time.sleep(EXIT_RETRY_INTERVAL)
            try:
                self.publish()
            except Exception as error:  # the application's publish hooks may raise anything
                if not failing:
                    log.warning(
                        "%s wait in memory until they can be enqueued. Postroom keeps trying, but they are lost if "
                        "this process ends first",
                        self.what,
                        exc_info=True,
                    )
                failing = True
                if ended_at is not None and isinstance(error, BrokerError) and error.permanent:
                    break
            else:
                failing = False
        if failing:
            lost = len(self._unsent) + len(self.take())
            log.warning("%s were lost, because this process ended before %d jobs could be enqueued", self.what, lost)

    def publish(self) -> None:
        """Publishes everything collected so far. The thread calls this regularly; tests call it themselves. Raises
        BrokerError, and then keeps the unsent payloads for the next call."""
        with self._publishing:
            self._publish_unsent()
            # Take only once: what is collected meanwhile, perhaps by this publish, waits for the next call.
            self._unsent.extend((uuid4().hex, schema, payload) for schema, payload in self.take())
            self._publish_unsent()

    def _publish_unsent(self) -> None:
        while self._unsent:
            event_id, schema, payload = self._unsent[0]
            try:
                # A retry after PublishUnknown uses the same id, so the event is counted once.
                with in_schema(schema):
                    queue_json_publish(self.queue, payload, event_id=event_id)
            except WrongPayload as error:
                log.error("a job with %s is lost, because its queue does not accept the data: %s", self.what, error)
            self._unsent.popleft()
