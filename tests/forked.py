"""Runs ``python WORDS`` as ``subprocess.run`` does, for a sixth of the processor time, or starts it.

What a short command costs is the start of Python and its imports. Here one process imports Postroom and Django once,
and forks for each command. Each command still has a folder, environment, streams and ``__main__`` of its own. Of the
environment's ``PYTHON…`` variables only PYTHONPATH and PYTHONDONTWRITEBYTECODE count.

Use ``subprocess`` where a test looks at what is imported or how Python was started.
"""

import atexit
import contextlib
import gc
import importlib
import json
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

Ended = subprocess.CompletedProcess[str]

APART = ("__main__", "django", "legacy", "processors", "testing")
"""Packages that only some commands can import, because they need Django's settings or pytest, or that none needs."""

DJANGO = ("django.core.management.commands.migrate", "django.db.backends.sqlite3.base")


def run(words: Sequence[str], cwd: Path, env: Mapping[str, str], lines: str = "", timeout: float = 60) -> Ended:
    """``words`` begin with ``-m``, ``-c`` or the path of a script. ``lines`` are its standard input."""
    process = start(words, cwd, env, lines)
    try:
        written = process.communicate(timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        raise subprocess.TimeoutExpired(list(words), timeout, *process.communicate()) from None
    return subprocess.CompletedProcess(list(words), process.returncode, *written)


def start(words: Sequence[str], cwd: Path, env: Mapping[str, str], lines: str = "") -> "Process":
    """The same, without a wait for its end."""
    stdout, stderr = tempfile.TemporaryFile(), tempfile.TemporaryFile()  # noqa: SIM115
    with tempfile.TemporaryFile("w+") as stdin:
        stdin.write(lines)
        stdin.seek(0)
        return Process(words, cwd, env, (stdin, stdout, stderr))


class Process:
    """``python WORDS``, which goes on: what tests use of ``subprocess.Popen``. It leads a session."""

    def __init__(self, words: Sequence[str], cwd: Path, env: Mapping[str, str], streams: Sequence[IO[Any]]) -> None:
        """``streams``: its stdin, stdout and stderr."""
        self._output = streams[1:]
        answers, server_end = socket.socketpair()
        with server_end, tempfile.TemporaryFile("w+") as order:
            json.dump([words, str(cwd), dict(env)], order)
            order.seek(0)
            socket.send_fds(_server(), [b"."], [each.fileno() for each in (server_end, order, *streams)])
        with answers:
            self._answer = answers.makefile("rb", 0)  # its pid, and its status at the end
        self.pid = int(self._answer.readline())
        self.returncode: int | None = None

    def __enter__(self) -> "Process":
        return self

    def __exit__(self, *_: object) -> None:
        self._answer.close()

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._answer], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
            self.returncode = int(self._answer.readline())
            self._answer.close()
        return self.returncode

    def written(self) -> tuple[str, str]:
        """Its output and errors so far, if they go to files."""
        stdout, stderr = (os.pread(each.fileno(), os.fstat(each.fileno()).st_size, 0) for each in self._output)
        return stdout.decode(), stderr.decode()

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        """The same, when it has ended."""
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
    """The connection to the process that forks, which ends when this one does."""
    control, server_end = socket.socketpair()
    with server_end:
        subprocess.Popen([sys.executable, __file__, str(server_end.fileno())], pass_fds=[server_end.fileno()])
    return control


def _serve(control: socket.socket) -> None:
    """Forks for each command. Returns in the new process, which has become the command's: all but its code."""
    while True:
        more, streams, _, _ = socket.recv_fds(control, 1, 5)
        if not more:
            os._exit(0)
        if os.fork() == 0:
            break
        for each in streams:
            os.close(each)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
    control.close()
    answer, *others = streams
    if pid := os.fork():  # this one waits for the command, and tells how it ended
        os.write(answer, f"{pid}\n".encode())
        os.write(answer, f"{os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])}\n".encode())
        os._exit(0)
    os.close(answer)
    os.setsid()
    order, *standard = others
    for number, each in enumerate(standard):
        os.dup2(each, number)
        os.close(each)
    sys.stdin, sys.stdout = os.fdopen(0), os.fdopen(1, "w")
    sys.stderr = os.fdopen(2, "w", 1, errors="backslashreplace")
    with os.fdopen(order) as file:
        words, cwd, env = json.load(file)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    time.tzset()
    sys.dont_write_bytecode = bool(env.get("PYTHONDONTWRITEBYTECODE"))
    sys.path[:0] = ["", *_python_path(env)]
    sys.argv = words


def _python_path(env: Mapping[str, str]) -> list[str]:
    path = env.get("PYTHONPATH")
    return path.split(os.pathsep) if path else []


def _run() -> int:
    """``_become``, and all that Python does at the end of a process but deleting every module. That costs a fork more
    than most commands, as it copies the memory that they are in. After another exception Python ends it itself."""
    status: object = None
    try:
        _become()
    except SystemExit as end:
        status = end.code
    if not isinstance(status, int | None):
        print(status, file=sys.stderr)
        status = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    try:
        sys.stdout.flush()
    except (OSError, ValueError):
        status = 120  # as Python does
    return (status or 0) & 0xFF


def _become() -> None:
    """Runs what ``sys.argv`` says, as Python does."""
    kind, *rest = sys.argv
    if kind == "-m":
        sys.argv = rest
        sys.path[0] = str(Path.cwd())
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    elif kind == "-c":
        sys.argv = ["-c", *rest[1:]]
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        exec(compile(rest[0], "<string>", "exec"), main.__dict__)
    else:
        sys.path[0] = str(Path(kind).resolve().parent)
        runpy.run_path(kind, run_name="__main__")


def _import_all() -> None:
    import postroom

    for package in pkgutil.iter_modules(postroom.__path__):
        if package.name not in APART:
            imported_module = importlib.import_module(f"postroom.{package.name}")
            for module in pkgutil.walk_packages(
                getattr(imported_module, "__path__", []), f"{imported_module.__name__}."
            ):
                if not module.name.endswith("__main__"):
                    importlib.import_module(module.name)
    for name in DJANGO:
        importlib.import_module(name)


if __name__ == "__main__":
    del sys.path[0]  # this folder
    _import_all()
    del sys.path[: len(_python_path(os.environ))]  # each command has its own
    gc.freeze()
    _serve(socket.socket(fileno=int(sys.argv[1])))
    os._exit(_run())
