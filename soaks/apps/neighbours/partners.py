"""Four services on one port of loopback.

- ``/hanging`` answers quickly until ``begin_to_hang`` is called, and then never.
- ``/slow`` handles four calls at a time, and lets the others wait.
- ``/refusing`` handles five calls at a time, and answers the others with 429.
- ``/scattered`` handles eight calls at a time, whose durations are log-normal, and lets the others wait.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random

ANSWER_SECONDS = 0.2
SCATTERED_CAPACITY = 8


def scattered_seconds(random: Random) -> float:
    """Returns a duration whose mean is about ``ANSWER_SECONDS``."""
    return ANSWER_SECONDS * min(5.0, random.lognormvariate(-0.5, 1.0))


class Partners(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.closed = threading.Event()
        self._hangs = False
        self._slow_slots = threading.Semaphore(4)
        self._refusing_slots = threading.Semaphore(5)
        self._scattered_slots = threading.Semaphore(SCATTERED_CAPACITY)
        self._random = Random(1)

    def begin_to_hang(self) -> None:
        self._hangs = True

    def hanging(self) -> HTTPStatus:
        if self._hangs:
            self.closed.wait()
        return self._work()

    def slow(self) -> HTTPStatus:
        with self._slow_slots:
            return self._work()

    def refusing(self) -> HTTPStatus:
        if not self._refusing_slots.acquire(blocking=False):
            return HTTPStatus.TOO_MANY_REQUESTS
        status = self._work()
        self._refusing_slots.release()
        return status

    def scattered(self) -> HTTPStatus:
        with self._scattered_slots:
            self.closed.wait(scattered_seconds(self._random))
        return HTTPStatus.OK

    def _work(self) -> HTTPStatus:
        if not self.closed.is_set():
            time.sleep(ANSWER_SECONDS)
        return HTTPStatus.OK


class _Handler(BaseHTTPRequestHandler):
    server: Partners

    def handle(self) -> None:
        with suppress(ConnectionError):  # The caller has been interrupted or killed.
            super().handle()

    def do_GET(self) -> None:
        service = getattr(self.server, self.path.removeprefix("/"))
        self.send_response_only(service())
        self.end_headers()


@contextmanager
def serving_partners() -> Iterator[Partners]:
    with Partners() as partners:
        threading.Thread(target=partners.serve_forever, daemon=True).start()
        try:
            yield partners
        finally:
            partners.closed.set()
            partners.shutdown()
