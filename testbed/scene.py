"""What a case needs: a folder, a broker, and processes that it can start, kill and watch."""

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
"""Where this process has found Postroom. Its children use the same, so PYTHONPATH can name another checkout."""
Server = RabbitNode | Postgres


class Scene:
    """``folder`` is temporary; ``url`` is the broker's; ``server`` its private server, where it has one."""

    def __init__(self, folder: Path, url: str, server: Server | None) -> None:
        self.folder = folder
        self.url = url
        self.server = server
        self._processes: list[subprocess.Popen[Any]] = []
        self._guards: list[subprocess.Popen[bytes]] = []  # they end them if this process is killed

    @property
    def node(self) -> RabbitNode:
        """The server, of a case for RabbitMQ only."""
        assert isinstance(self.server, RabbitNode)
        return self.server

    @property
    def database(self) -> Path:
        """The SQLite broker's file."""
        return self.folder / "postroom.db"

    def broker(self) -> Broker:
        """A way to the broker of this process's own."""
        return connect(self.url)

    def effects(self, name: str = "effects") -> list[str]:
        """The lines that workers or publishers have written to the file of this name."""
        return whole_lines(self.folder / name)

    def environment(self, **more: str) -> dict[str, str]:
        """What a process on this scene has in its environment."""
        return {
            **os.environ,
            "SCENE_FOLDER": str(self.folder),
            "POSTROOM_BROKER": self.url,
            "PYTHONPATH": f"{PRODUCT}:{ROOT}",
            **more,
        }

    def start(self, *arguments: str, log: str = "", **environment: str) -> subprocess.Popen[bytes]:
        """``python ARGUMENTS``; its stderr goes to a file of the folder, whose name ends in ``log``."""
        return self.start_program(sys.executable, *arguments, log=log, **environment)

    def start_program(
        self, *command: str, log: str = "", cwd: Path = ROOT, **environment: str
    ) -> subprocess.Popen[bytes]:
        """The same for any program."""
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

    def talk_to(self, *arguments: str, python: str = sys.executable, **environment: str) -> "subprocess.Popen[str]":
        """``python ARGUMENTS``, with pipes to its standard input and from its output."""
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
        """A ``process_queue`` for all queues of the module ``app``."""
        return self.start("-m", "postroom", "process_queue", "--app", app, "--all", *flags, **environment)

    def stop(self, consumers: "list[subprocess.Popen[bytes]]") -> list[int]:
        """SIGTERM to all, once they consume; their exit statuses."""
        until(lambda: all(executors_of(process.pid) for process in consumers), TIMEOUT)
        for process in consumers:
            process.terminate()
        return [process.wait(TIMEOUT) for process in consumers]

    def log(self) -> str:
        """All that the processes wrote to stderr, for a post-mortem."""
        return "".join(p.read_text(errors="replace") for p in sorted(self.folder.glob("stderr-*")))

    def end(self) -> None:
        """Kills whatever still runs, and its children."""
        for process in self._processes:
            if process.poll() is None:
                kill_group(process)
        for each in self._guards:
            each.communicate(b"\n")


@contextlib.contextmanager
def scene(broker: "str | RabbitNode", config: str = "") -> Iterator[Scene]:
    """A scene on ``"sqlite"``, on a private ``"rabbitmq"`` or ``"postgresql"`` server, on a RabbitMQ node that others
    use too, in a virtual host of its own, or at the URL of another broker; nothing is left of it."""
    folder = Path(tempfile.mkdtemp(prefix="postroom-soak-"))
    with contextlib.ExitStack() as ending:
        ending.callback(shutil.rmtree, folder, ignore_errors=True)
        server: Server | None = None
        if broker == "rabbitmq":
            server = ending.enter_context(RabbitNode(config))
            url = server.url
        elif broker == "postgresql":
            server = ending.enter_context(Postgres(fsync=True))
            server.create("queues")
            url = server.address("queues")
        elif isinstance(broker, RabbitNode):
            server = broker
            url = server.add_vhost(folder.name)
            ending.callback(server.delete_vhost, folder.name)
        else:
            url = f"sqlite:///{folder}/postroom.db" if broker == "sqlite" else broker
        its = Scene(folder, url, server)
        ending.callback(its.end)
        yield its


@contextlib.contextmanager
def database_of(kind: str, here: Scene) -> Iterator[tuple[Database, DatabaseServer | None]]:
    """The application's database, and its server. If that and the broker are both PostgreSQL, they are the same."""
    if kind == "sqlite":
        yield sqlite_database(here.folder / "shop.db"), None
        return
    if kind == "postgres" and isinstance(here.server, Postgres):
        here.url = here.server.address("shop")
        yield here.server.create("shop"), here.server
        return
    server = (Postgres if kind == "postgres" else MariaDB)(fsync=True)
    with server:
        yield server.create("shop"), server


def until(condition: Callable[[], bool], seconds: float, pause: float = 0.05) -> bool:
    """Waits for the condition, so long at most. Returns whether it came."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
    return True


def executors_of(consumer: int) -> list[int]:
    """The process ids of a consumer's executors, including the template from which it forks them."""
    try:
        children = Path(f"/proc/{consumer}/task/{consumer}/children").read_text().split()
    except OSError:
        return []
    return [int(child) for child in children]


def serving_executors_of(consumer: int) -> list[int]:
    """The process ids of a consumer's executors, without its template."""
    return [pid for pid in executors_of(consumer) if not is_template(pid)]


def is_template(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/comm").read_text() == "postroom-templ\n"
    except OSError:
        return False


def kill(pid: int) -> None:
    """SIGKILL, to a process that may be gone."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
