"""The Django projects that have tests of their own, and the child process in which these tests run."""

import contextlib
import fcntl
import json
import os
import socket
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

from msgspec import Struct

from testbed.database import DatabaseServer
from testbed.waiting import TIMEOUT

ROOT = Path(__file__).resolve().parents[2]
CHILD = Path(__file__).with_name("child.py")

CHECK_TIMEOUT = 240
"""The seconds that one test may take. It is below the limit in pyproject.toml, so that the child reports a hang."""


class DjangoProject(Struct, frozen=True):
    folder: Path
    settings: str
    tests: str  # the subfolder with its tests
    files: str = "check_*.py"
    apps: str = ""  # installed in addition, through PROJECT_APPS


GUESTS = DjangoProject(ROOT / "tests/django/project", "conf.settings", "checks")
LEDGER = DjangoProject(ROOT / "tests/django/project", "conf.settings", "ledger", apps="ledger")
DASHBOARD = DjangoProject(ROOT / "tests/django/dashboard/project", "site_.settings", "checks")
PROCESSORS = DjangoProject(ROOT / "tests/processors/project", "site_.settings", "checks")
TASKS = DjangoProject(ROOT / "tests/processors/task_project", "shop.settings", "checks")
APIS = DjangoProject(ROOT / "tests/django/api_project", "shop.settings", "checks")
CHAT = DjangoProject(ROOT / "examples/chat", "chat.settings", "tests", files="test_*.py")
PROJECTS = [GUESTS, LEDGER, DASHBOARD, PROCESSORS, TASKS, APIS, CHAT]


class ChildDied(Exception):
    pass


class ChildProcess:
    """The parent's end of ``child.py``."""

    def __init__(self, connection: socket.socket, output: Path) -> None:
        self._connection = connection
        self._answers = connection.makefile()
        self._output = output
        self.collected = self._receive()

    def run(self, test: str, next_test: str | None) -> dict[str, Any]:
        """Runs a test, and keeps the fixtures that it shares with the following one."""
        self._connection.sendall(json.dumps([test, next_test]).encode() + b"\n")
        return self._receive()

    def _receive(self) -> dict[str, Any]:
        with contextlib.suppress(ConnectionError):
            if line := self._answers.readline():
                return json.loads(line)
        raise ChildDied(f"The project's pytest process has ended. Its output:\n{self._output.read_text()}")


@cache
def collect(project: DjangoProject, shared_folder: Path | None) -> dict[str, Any]:
    """Returns the project's tests, and the errors of files that could not be imported.

    The result is cached in ``shared_folder``, so that only one of xdist's processes starts a child to collect them.
    """
    if shared_folder is None:
        with started(project) as child:
            return child.collected
    with (shared_folder / f"project-{PROJECTS.index(project)}").open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if os.fstat(file.fileno()).st_size == 0:
            json.dump(collect(project, None), file)
        file.seek(0)
        return json.load(file)


@contextlib.contextmanager
def started(project: DjangoProject, server: DatabaseServer | None = None) -> Iterator[ChildProcess]:
    """Starts pytest in the project, with empty databases on this server or else on SQLite."""
    with contextlib.ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="postroom-checks-")))
        env = environment(PROJECT_DATA=str(data), PROJECT_APPS=project.apps, CHAT_DIR=str(data))
        env["POSTROOM_TEST_ALLOWED_BROKER"] = "*" if project is APIS else f"sqlite:///{data}/tmp/*"
        if server is not None:
            databases = {alias: stack.enter_context(_database(server)) for alias in ("default", "other")}
            env["PROJECT_DATABASES"] = json.dumps(databases)
        parent_socket, child_socket = socket.socketpair()
        stack.enter_context(parent_socket)
        with child_socket, (data / "output").open("w") as output:
            process = subprocess.Popen(
                [sys.executable, "-P", CHILD, *_options(project), f"--basetemp={data}/tmp"],
                cwd=project.folder,
                env=env | {"PYTHONPATH": _python_path(project)},
                stdin=child_socket,
                stdout=output,
                stderr=output,
            )
        try:
            yield ChildProcess(parent_socket, data / "output")
            parent_socket.shutdown(socket.SHUT_WR)
            process.wait(TIMEOUT)
        finally:
            process.kill()
            process.wait()


def environment(**overrides: str) -> dict[str, str]:
    """Returns this process's environment without the variables that would configure a project."""
    excluded_prefixes = ("CHAT_", "DJANGO_", "POSTROOM_", "PROJECT_", "PYTEST_")
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(excluded_prefixes) or name in ("POSTROOM_TEST_DRIVERS", "POSTROOM_TEST_LONG")
    } | overrides


def pytest_options(project: DjangoProject) -> list[str]:
    """Returns the options for a pytest that runs in the project's folder and must not read our configuration."""
    return [
        *("-q", "-c", os.devnull, "--rootdir=.", "--confcutdir=.", "-p", "no:cacheprovider", "--strict-markers"),
        *(f"--ds={project.settings}", "-o", f"python_files={project.files}"),
    ]


def _options(project: DjangoProject) -> list[str]:
    plugins = [] if project.tests == "tests" else ["-p", "tests.hypothesis_profile"]  # see _python_path
    return [*pytest_options(project), *plugins, f"--timeout={CHECK_TIMEOUT}", project.tests]


def _python_path(project: DjangoProject) -> str:
    """Returns the path of a project's tests. It has this checkout's Postroom, whichever is installed, and our test
    helpers, except in a project that has its own folder called ``tests``."""
    helpers = [] if project.tests == "tests" else [ROOT]
    return os.pathsep.join(map(str, [project.folder, *helpers, ROOT / "src"]))


@contextlib.contextmanager
def _database(server: DatabaseServer) -> Iterator[dict[str, Any]]:
    name = f"t{uuid.uuid4().hex}"
    try:
        yield server.create(name).django
    finally:
        server.drop(name)
