"""Asks the application for the broker's URL again, after the broker has refused a password that has expired.

The consumer runs no user code, so a short-lived process imports the application. The question and the answer travel
through a socket, where no other process can read them.
"""

import math
import os
import socket
import subprocess
import sys
import threading
import time
from typing import Final

import msgspec

from postroom.child_processes import python, restore_python_path
from postroom.errors import PostroomError
from postroom.executor.protocol import Start

IMPORT_TIMEOUT: Final = 60.0
ASK_INTERVAL: Final = 5.0  # seconds before the application is asked again, if it returned the same URL


class BrokerURL:
    """A callable that returns the current broker URL. It blocks, so do not call it on the event loop's thread."""

    def __init__(self, start: Start, url: str) -> None:
        self._start = start
        self._url = url
        self._lock = threading.Lock()
        self._fresh_until = -math.inf

    def __call__(self) -> str:
        """Raises PostroomError or OSError if the application does not answer."""
        known = self._url
        with self._lock:
            if self._url == known and time.monotonic() >= self._fresh_until:
                try:
                    self._url = _ask(self._start)
                finally:
                    if self._url == known:
                        self._fresh_until = time.monotonic() + ASK_INTERVAL
            return self._url


def _ask(start: Start) -> str:
    parent_socket, child_socket = socket.socketpair()
    with parent_socket:
        with child_socket:
            command = python("-m", __name__, str(child_socket.fileno()))
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[child_socket.fileno()])
        try:
            parent_socket.settimeout(IMPORT_TIMEOUT)
            parent_socket.sendall(msgspec.json.encode(start) + b"\n")
            with parent_socket.makefile("rb") as reader:
                answer = reader.readline()
        finally:
            process.kill()
            process.wait()
    if not answer:
        raise PostroomError(f"{start.app} cannot be imported")
    return msgspec.json.decode(answer, type=str)


def _answer(descriptor: int) -> None:
    """Imports the application and sends its broker URL to the consumer. Runs in the short-lived process."""
    from postroom.executor.executor import declare

    os.set_inheritable(descriptor, False)
    with socket.socket(fileno=descriptor) as consumer, consumer.makefile("rb") as reader:
        start = msgspec.json.decode(reader.readline(), type=Start)
        sys.path[:] = start.path
        restore_python_path()
        consumer.sendall(msgspec.json.encode(declare(start).broker) + b"\n")


if __name__ == "__main__":
    _answer(int(sys.argv[1]))
