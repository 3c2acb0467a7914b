"""A process that imports the application and answers a consumer's questions, because the consumer runs no user code.

Questions and answers travel through a socket, where no other process can read them.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Callable

import msgspec

from postroom.base.system.child_processes import python, restore_python_path
from postroom.core.executor.protocol import Start


class ApplicationProcess:
    """Starts ``python -m MODULE``, which must call ``serve``. With ``quiet``, its output is discarded. Raises
    OSError."""

    def __init__(self, module: str, start: Start, quiet: bool = False) -> None:
        self._start = start
        self._socket, theirs = socket.socketpair()
        output = subprocess.DEVNULL if quiet else None
        with theirs:
            command, inherited = python("-m", module, str(theirs.fileno())), [theirs.fileno()]
            try:
                self._process = subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, pass_fds=inherited
                )
            except OSError:
                self._socket.close()
                raise

    def ask(self, timeout: float) -> bytes:
        """Sends ``start`` to the process, and returns its answer as JSON, or empty bytes if it has exited. Raises
        OSError, also after ``timeout`` seconds."""
        self._socket.settimeout(timeout)
        self._socket.sendall(msgspec.json.encode(self._start) + b"\n")
        with self._socket.makefile("rb") as reader:
            return reader.readline()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._socket.close()


def serve(answer: Callable[[Start], object]) -> None:
    """Sends the result of ``answer`` for each question, until the consumer closes the socket."""
    descriptor = int(sys.argv[1])
    os.set_inheritable(descriptor, False)
    with socket.socket(fileno=descriptor) as consumer, consumer.makefile("rb") as reader:
        for number, line in enumerate(reader):
            start = msgspec.json.decode(line, type=Start)
            if number == 0:
                sys.path[:] = start.path
                restore_python_path()
            consumer.sendall(msgspec.json.encode(answer(start)) + b"\n")
    os._exit(0)  # threads of the application must not keep the process alive
