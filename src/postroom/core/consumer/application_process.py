"""A process that imports the application, and answers a consumer or a supervisor, which run no user code.

Questions and answers travel through a socket, where no other process can read them.
"""

import math
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from postroom.base.system.child_processes import python_command, restore_python_path
from postroom.core.executor.protocol import Start
from postroom.errors import PostroomError


class NoAnswer(PostroomError):
    """The process cannot be started, has exited, or has not answered in time."""


class _ConnectedProcess(NamedTuple):
    process: subprocess.Popen[bytes]
    connection: socket.socket


class ApplicationProcess[T]:
    """Runs ``python -m MODULE``, which must call ``serve``. The process starts with the first call, and again after a
    failure or ``max_age`` seconds. With ``quiet``, its output is discarded."""

    def __init__(self, module: str, answer_type: Any, *, quiet: bool = False, max_age: float = math.inf) -> None:
        self._module = module
        self._decode: Callable[[bytes], T] = msgspec.json.Decoder(answer_type).decode
        self._output = subprocess.DEVNULL if quiet else None
        self._max_age = max_age
        self._child: _ConnectedProcess | None = None
        self._started_at = 0.0

    def call(self, question: Start, timeout: float) -> T:
        """Sends the question to the process, and returns its answer. Raises NoAnswer."""
        if time.monotonic() - self._started_at > self._max_age:
            self.close()
        try:
            process, connection = self._child or self._start()
            connection.settimeout(timeout)
            connection.sendall(msgspec.json.encode(question) + b"\n")
            with connection.makefile("rb") as reader:
                if line := reader.readline():
                    return self._decode(line)
            problem = f"its process has exited with status {process.wait(timeout)}"
        except TimeoutError, subprocess.TimeoutExpired:
            problem = f"it has not finished within {timeout:.0f} s"
        except (OSError, msgspec.MsgspecError) as error:
            problem = str(error)
        self.close()
        raise NoAnswer(problem)

    def _start(self) -> _ConnectedProcess:
        parent_socket, child_socket = socket.socketpair()
        with child_socket:
            try:
                process = subprocess.Popen(
                    python_command("-m", self._module, str(child_socket.fileno())),
                    stdin=subprocess.DEVNULL,
                    stdout=self._output,
                    stderr=self._output,
                    pass_fds=[child_socket.fileno()],
                )
            except OSError:
                parent_socket.close()
                raise
        child = _ConnectedProcess(process, parent_socket)
        self._child = child
        self._started_at = time.monotonic()
        return child

    def close(self) -> None:
        """Ends the process. Any thread may call this."""
        child = self._child
        self._child = None
        if child is not None:
            process, connection = child
            process.kill()
            process.wait()
            connection.close()


def serve(answer: Callable[[Any], object]) -> None:
    """Sends the result of ``answer`` for each question, until the consumer closes the socket."""
    descriptor = int(sys.argv[1])
    os.set_inheritable(descriptor, False)
    with socket.socket(fileno=descriptor) as consumer, consumer.makefile("rb") as reader:
        for number, line in enumerate(reader):
            question = msgspec.json.decode(line, type=Start)
            if number == 0:
                sys.path[:] = question.path
                restore_python_path()
            consumer.sendall(msgspec.json.encode(answer(question)) + b"\n")
    os._exit(0)  # threads of the application must not keep the process alive
