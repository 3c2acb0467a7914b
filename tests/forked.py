"""Runs Python commands as ``subprocess`` does, in a sixth of the CPU time.

A short command spends most of its time on startup and imports. So a fork server imports Postroom and Django once,
and forks for each command. Each command has its own working directory, environment, streams and ``__main__``.
PYTHONPATH and PYTHONDONTWRITEBYTECODE are the only ``PYTHON…`` variables that take effect.

Use ``subprocess`` in a test that checks which modules are imported or how Python was started.
"""

import atexit
import contextlib
import gc
import importlib
import json
import multiprocessing.process
import os
import pkgutil
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import types
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import IO, Any

CompletedProcess = subprocess.CompletedProcess[str]

NOT_PRELOADED = ("__main__", "django", "legacy", "processors", "testing")
"""Packages that only some commands can import, because they need Django's settings or pytest, or that none needs."""

PRELOADED_DJANGO_MODULES = ("django.core.management.commands.migrate", "django.db.backends.sqlite3.base")


def run(
    arguments: Sequence[str], cwd: Path, env: Mapping[str, str], input_text: str = "", timeout: float = 60
) -> CompletedProcess:
    """Runs ``python ARGUMENTS`` and returns its result. The arguments begin with ``-m``, ``-c`` or a script's
    path."""
    process = start(arguments, cwd, env, input_text)
    try:
        output = process.communicate(timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        raise subprocess.TimeoutExpired(list(arguments), timeout, *process.communicate()) from None
    return subprocess.CompletedProcess(list(arguments), process.returncode, *output)


def start(arguments: Sequence[str], cwd: Path, env: Mapping[str, str], input_text: str = "") -> Process:
    """Starts ``python ARGUMENTS`` in the background, and captures its output in temporary files."""
    stdout, stderr = tempfile.TemporaryFile(), tempfile.TemporaryFile()  # noqa: SIM115
    with tempfile.TemporaryFile("w+") as stdin:
        stdin.write(input_text)
        stdin.seek(0)
        return Process(arguments, cwd, env, (stdin, stdout, stderr))


class Process:
    """A running ``python ARGUMENTS`` in a new session, with a subset of the interface of ``subprocess.Popen``.

    ``streams`` are its stdin, stdout and stderr.
    """

    def __init__(
        self, arguments: Sequence[str], cwd: Path, env: Mapping[str, str], streams: Sequence[IO[Any]]
    ) -> None:
        self._output = streams[1:]
        status_socket, server_end = socket.socketpair()
        with server_end, tempfile.TemporaryFile("w+") as request_file:
            json.dump([arguments, str(cwd), dict(env)], request_file)
            request_file.seek(0)
            socket.send_fds(_server(), [b"."], [stream.fileno() for stream in (server_end, request_file, *streams)])
        with status_socket:
            self._status_file = status_socket.makefile("rb", 0)  # its pid, and its status at the end
        self.pid = int(self._status_file.readline())
        self.returncode: int | None = None

    def __enter__(self) -> Process:
        return self

    def __exit__(self, *_: object) -> None:
        self._status_file.close()

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._status_file], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
            self.returncode = int(self._status_file.readline())
            self._status_file.close()
        return self.returncode

    def written(self) -> tuple[str, str]:
        """Returns the stdout and stderr so far. Both must be files."""
        stdout, stderr = (os.pread(stream.fileno(), os.fstat(stream.fileno()).st_size, 0) for stream in self._output)
        return stdout.decode(), stderr.decode()

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        """Waits for the process to exit, and returns its stdout and stderr."""
        self.wait(timeout)
        return self.written()

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has ended, and its status is on the way
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


@cache
def _server() -> socket.socket:
    """Starts the fork server and returns a connection to it. The server exits when this process does."""
    control, server_end = socket.socketpair()
    with server_end:
        subprocess.Popen([sys.executable, __file__, str(server_end.fileno())], pass_fds=[server_end.fileno()])
    return control


def _serve(control: socket.socket) -> None:
    """Forks for each request. Returns only in a child, once its streams, environment and arguments are set up."""
    while True:
        data, streams, _, _ = socket.recv_fds(control, 1, 5)
        if not data:
            os._exit(0)
        if os.fork() == 0:
            break
        for descriptor in streams:
            os.close(descriptor)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
    control.close()
    status_fd, *command_fds = streams
    if pid := os.fork():  # the parent reports the command's pid and exit status
        os.write(status_fd, f"{pid}\n".encode())
        os.write(status_fd, f"{os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])}\n".encode())
        os._exit(0)
    os.close(status_fd)
    os.setsid()
    request_fd, *standard_fds = command_fds
    for number, descriptor in enumerate(standard_fds):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin, sys.stdout = os.fdopen(0), os.fdopen(1, "w")
    sys.stderr = os.fdopen(2, "w", 1, errors="backslashreplace")
    with os.fdopen(request_fd) as file:
        arguments, cwd, env = json.load(file)
    os.chdir(cwd)
    multiprocessing.process.ORIGINAL_DIR = cwd  # Its children look for the script there.
    os.environ.clear()
    os.environ.update(env)
    time.tzset()
    sys.dont_write_bytecode = bool(env.get("PYTHONDONTWRITEBYTECODE"))
    sys.path[:0] = ["", *_python_path(env)]
    sys.argv = arguments


def _python_path(env: Mapping[str, str]) -> list[str]:
    path = env.get("PYTHONPATH")
    return path.split(os.pathsep) if path else []


def _run() -> int:
    """Runs the program and Python's shutdown steps, and returns the exit status.

    It skips the teardown of modules, which copies their memory in a fork and costs more than most commands. Any
    exception but SystemExit propagates, and Python then shuts down as usual.
    """
    status: object = None
    try:
        _run_program()
    except SystemExit as error:
        status = error.code
    if not isinstance(status, int | None):
        print(status, file=sys.stderr)
        status = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    try:
        sys.stdout.flush()
    except OSError, ValueError:
        status = 120  # as Python does
    return (status or 0) & 0xFF


def _run_program() -> None:
    """Runs the module, code or script that ``sys.argv`` names, as the interpreter would."""
    kind, *program_arguments = sys.argv
    if kind == "-m":
        sys.argv = program_arguments
        sys.path[0] = str(Path.cwd())
        runpy.run_module(program_arguments[0], run_name="__main__", alter_sys=True)
    elif kind == "-c":
        sys.argv = ["-c", *program_arguments[1:]]
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        exec(compile(program_arguments[0], "<string>", "exec"), main.__dict__)
    else:
        sys.path[0] = str(Path(kind).resolve().parent)
        runpy.run_path(kind, run_name="__main__")


def _import_all() -> None:
    import postroom

    for package in pkgutil.iter_modules(postroom.__path__):
        if package.name not in NOT_PRELOADED:
            imported_module = importlib.import_module(f"postroom.{package.name}")
            for module in pkgutil.walk_packages(
                getattr(imported_module, "__path__", []), f"{imported_module.__name__}."
            ):
                if not module.name.endswith("__main__"):
                    importlib.import_module(module.name)
    for name in PRELOADED_DJANGO_MODULES:
        importlib.import_module(name)


if __name__ == "__main__":
    del sys.path[0]  # this folder
    _import_all()
    del sys.path[: len(_python_path(os.environ))]  # each command has its own
    gc.freeze()
    _serve(socket.socket(fileno=int(sys.argv[1])))
    os._exit(_run())
