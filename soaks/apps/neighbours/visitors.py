"""The people who use the site while the workers run.

Django's server has a thread for each HTTP connection, and so a database connection. Regular visitors keep theirs, as
the threads of a web server do with ``CONN_MAX_AGE``. Newcomers need new ones, as a web server does after a restart.
"""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException

REGULARS = ("/account", "/account", "/account", "/forgot-password")
REGULARS_PAUSE = 0.5
NEWCOMERS = 16
NEWCOMERS_PAUSE = 2.0
TIMEOUT = 15.0


class Visitors:
    """``waits`` has the seconds that each request has waited for the database, and ``refusals`` has the errors."""

    def __init__(self, port: int) -> None:
        self.waits: list[float] = []
        self.refusals: list[str] = []
        self._port = port
        self._leaving = threading.Event()

    @contextmanager
    def visiting(self) -> Iterator[None]:
        with ThreadPoolExecutor(len(REGULARS) + 1) as threads:
            visits = [threads.submit(self._come_regularly, page) for page in REGULARS]
            visits.append(threads.submit(self._come_in_groups))
            try:
                yield
            finally:
                self._leaving.set()
            for visit in visits:
                visit.result()

    def _come_regularly(self, page: str) -> None:
        with self._connection() as connection:
            while not self._leaving.wait(REGULARS_PAUSE):
                self._request(connection, page)

    def _come_in_groups(self) -> None:
        """The members of a group arrive one after the other, and leave together."""
        while not self._leaving.wait(NEWCOMERS_PAUSE):
            with ExitStack() as group:
                for _ in range(NEWCOMERS):
                    if self._leaving.is_set():
                        return
                    self._request(group.enter_context(self._connection()), "/account")

    def _connection(self) -> closing[HTTPConnection]:
        return closing(HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT))

    def _request(self, connection: HTTPConnection, page: str) -> None:
        try:
            connection.request("GET", page)
            response = connection.getresponse()
            body = response.read()
        except TimeoutError:
            self.waits.append(TIMEOUT)
            connection.close()
        except (OSError, HTTPException) as error:
            self.refusals.append(repr(error))
            connection.close()
        else:
            if response.status == HTTPStatus.OK:
                self.waits.append(float(body))
            else:
                self.refusals.append(f"HTTP {response.status}")
