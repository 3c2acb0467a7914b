"""The environment of a soak or a benchmark: a temporary folder, a broker and child processes."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import postroom
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.cli.supervise.orphan_guard import guard
from testbed.database import Database, DatabaseServer, sqlite_database
from testbed.mariadb import MariaDB
from testbed.postgres import Postgres
from testbed.rabbit import RabbitNode, kill_group
from testbed.waiting import TIMEOUT
from testbed.written import whole_lines

ROOT = Path(__file__).resolve().parents[1]
PRODUCT = Path(postroom.__file__).parents[1]
"""The folder from which Postroom was imported. Children use it too, so PYTHONPATH can name another checkout."""
Server = RabbitNode | Postgres


class Scene:
    """Starts and tracks processes that share the temporary ``folder`` and the broker at ``url``. ``server`` is the
    broker's private server, if it has one."""

    def __init__(self, folder: Path, url: str, server: Server | None) -> None:
        self.folder = folder
        self.url = url
        self.server = server
        self._processes: list[subprocess.Popen[Any]] = []
        self._guards: list[subprocess.Popen[bytes]] = []  # They stop the children if this process is killed.

    @property
    def node(self) -> RabbitNode:
        """The RabbitMQ node. Only a scene on RabbitMQ has one."""
        assert isinstance(self.server, RabbitNode)
        return self.server

    @property
    def database(self) -> Path:
        """The SQLite broker's file."""
        return self.folder / "postroom.db"

    def broker(self) -> Broker:
        """Returns a new connection to the broker."""
        return connect(self.url)

    def effects(self, name: str = "effects") -> list[str]:
        """Returns the lines that workers or publishers have recorded in the file of this name."""
        return whole_lines(self.folder / name)

    def environment(self, **overrides: str) -> dict[str, str]:
        """Returns the environment variables for a child process."""
        return {
            **os.environ,
            "SCENE_FOLDER": str(self.folder),
            "POSTROOM_BROKER": self.url,
            "PYTHONPATH": f"{PRODUCT}:{ROOT}",
            **overrides,
        }

    def start(self, *arguments: str, log: str = "", **environment: str) -> subprocess.Popen[bytes]:
        """Starts Python with these arguments, as ``start_program`` does."""
        return self.start_program(sys.executable, *arguments, log=log, **environment)

    def start_program(
        self, *command: str, log: str = "", cwd: Path = ROOT, **environment: str
    ) -> subprocess.Popen[bytes]:
        """Starts a command. Its output goes to a file in ``folder`` whose name ends with ``log``."""
        number = len(self._processes)
        with (self.folder / f"stderr-{number}-{log}".rstrip("-")).open("wb") as stderr:
            process = subprocess.Popen(
                command,
                cwd=cwd,
                env=self.environment(**environment),
                stdin=subprocess.DEVNULL,
                stdout=stderr,
                stderr=stderr,
                start_new_session=True,
            )
        self._processes.append(process)
        self._guards.append(guard(process.pid, grace=1))
        return process

    def talk_to(self, *arguments: str, python: str = sys.executable, **environment: str) -> subprocess.Popen[str]:
        """Starts Python with these arguments, and with pipes for its standard input and output."""
        process = subprocess.Popen(
            [python, *arguments],
            cwd=ROOT,
            env=self.environment(**environment),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._processes.append(process)
        self._guards.append(guard(process.pid, grace=1))
        return process

    def consumer(self, app: str, *flags: str, **environment: str) -> subprocess.Popen[bytes]:
        """Starts ``postroom worker`` for all queues of the module ``app``."""
        return self.start("-m", "postroom", "worker", "--app", app, "--all", *flags, **environment)

    def stop(self, consumers: list[subprocess.Popen[bytes]]) -> list[int]:
        """Waits until the consumers have started executors, sends them SIGTERM, and returns their exit statuses."""
        until(lambda: all(executors_of(process.pid) for process in consumers), TIMEOUT)
        for process in consumers:
            process.terminate()
        return [process.wait(TIMEOUT) for process in consumers]

    def log(self) -> str:
        """Returns the combined output of the child processes."""
        return "".join(path.read_text(errors="replace") for path in sorted(self.folder.glob("stderr-*")))

    def end(self) -> None:
        """Kills the process groups of the children that are still running."""
        for process in self._processes:
            if process.poll() is None:
                kill_group(process)
        for guard_process in self._guards:
            guard_process.communicate(b"\n")


@contextlib.contextmanager
def scene(broker: str | RabbitNode, config: str = "") -> Iterator[Scene]:
    """Yields a Scene, and cleans it up afterwards.

    ``broker`` is ``"sqlite"``, ``"rabbitmq"`` or ``"postgresql"`` for a private broker, a shared RabbitNode on which
    the scene gets a virtual host, or the URL of a broker. ``config`` is appended to a private rabbitmq.conf."""
    folder = Path(tempfile.mkdtemp(prefix="postroom-soak-"))
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        server: Server | None = None
        if broker == "rabbitmq":
            server = stack.enter_context(RabbitNode(config))
            url = server.url
        elif broker == "postgresql":
            server = stack.enter_context(Postgres(fsync=True))
            server.create("queues")
            url = server.address("queues")
        elif isinstance(broker, RabbitNode):
            server = broker
            url = server.add_vhost(folder.name)
            stack.callback(server.delete_vhost, folder.name)
        else:
            url = f"sqlite:///{folder}/postroom.db" if broker == "sqlite" else broker
        new_scene = Scene(folder, url, server)
        stack.callback(new_scene.end)
        yield new_scene


@contextlib.contextmanager
def database_of(kind: str, current_scene: Scene) -> Iterator[tuple[Database, DatabaseServer | None]]:
    """Yields a database for the application, and its server. If both the database and the broker are PostgreSQL, the
    scene's broker moves into this database."""
    if kind == "sqlite":
        yield sqlite_database(current_scene.folder / "shop.db"), None
        return
    if kind == "postgres" and isinstance(current_scene.server, Postgres):
        current_scene.url = current_scene.server.address("shop")
        yield current_scene.server.create("shop"), current_scene.server
        return
    server_class = Postgres if kind == "postgres" else MariaDB
    with server_class(fsync=True) as server:
        yield server.create("shop"), server


def until(condition: Callable[[], bool], seconds: float, pause: float = 0.05) -> bool:
    """Polls for up to ``seconds``, and returns whether the condition became true."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
    return True


def executors_of(consumer: int) -> list[int]:
    """Returns the process ids of a consumer's executors, including the template from which it forks them."""
    try:
        children = Path(f"/proc/{consumer}/task/{consumer}/children").read_text().split()
    except OSError:
        return []
    return [int(child) for child in children]


def serving_executors_of(consumer: int) -> list[int]:
    """Returns the process ids of a consumer's executors, without its template."""
    return [pid for pid in executors_of(consumer) if not is_template(pid)]


def is_template(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/comm").read_text() == "postroom-templ\n"
    except OSError:
        return False


def kill(pid: int) -> None:
    """Sends SIGKILL to a process, unless it has already exited."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
