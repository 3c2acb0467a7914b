"""The parts of the bench ``jobs``: a Django project, its contenders, and an HTTP server that answers slowly."""

import asyncio
import json
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import psycopg
from msgspec import Struct

from benchmarks.speed.bench import PYTHON
from testbed import rabbit
from testbed.postgres import Postgres
from testbed.scene import Scene, until
from testbed.waiting import TIMEOUT

ROLE = "shop"
"""The name and the password of the project's role in PostgreSQL."""


class Contender(Struct):
    """A system with its settings. ``system`` chooses a branch of ``benchmarks.apps.orders.tasks``. ``worker`` is
    what follows ``python -m``, ``settings`` is added to Django's, and ``database`` to its default database.
    ``package`` must be installed."""

    system: str
    worker: str = ""
    settings: dict[str, Any] = {}
    database: dict[str, Any] = {}
    package: str = "postroom"
    publisher: str = "benchmarks.apps.orders.publisher"


class Project:
    """A project made by ``startproject``. All its processes run on the peers' Python, if that is installed."""

    def __init__(self, here: Scene, ending: ExitStack) -> None:
        assert isinstance(here.server, Postgres)
        self.here = here
        self.server = here.server
        self._ending = ending
        self._node: rabbit.RabbitNode | None = None
        self._databases = 0
        self._output("-m", "django", "startproject", "site_", str(here.folder))
        self.version = self._output("-c", "import platform; print(platform.python_version())")
        self.django = self._output("-m", "django", "--version")
        self._create_role()

    def has(self, package: str) -> bool:
        """Whether a package is installed. Celery also needs RabbitMQ."""
        found = self._output("-c", f"import importlib.util; print(importlib.util.find_spec({package!r}))")
        return found != "None" and (package != "celery" or rabbit.installed())

    def site(self, contender: Contender, **environment: str) -> Site:
        """Sets a contender up, with a database of its own."""
        return Site(self, contender, environment | self.prepare(contender))

    def prepare(self, contender: Contender) -> dict[str, str]:
        """Creates an empty database for a contender, and returns the environment of its processes."""
        self._databases += 1
        name = f"shop{self._databases}"
        self.server.execute(f"CREATE DATABASE {name} OWNER {ROLE}")
        database = {
            **{"ENGINE": "django.db.backends.postgresql", "NAME": name, "USER": ROLE, "PASSWORD": ROLE},
            **{"HOST": "127.0.0.1", "PORT": self.server.port, **contender.database},
        }
        settings = {"SYSTEM": contender.system, "QUEUES": {}, "DATABASES": {"default": database}}
        settings |= {"POSTROOM": {"BROKER": "database"}, **contender.settings}
        if contender.system == "celery" and "CELERY_BROKER_URL" not in settings:
            self._node = self._node or self._ending.enter_context(rabbit.RabbitNode())
            settings["CELERY_BROKER_URL"] = self._node.add_vhost(name)
        return {
            "DJANGO_SETTINGS_MODULE": "benchmarks.apps.orders.settings",
            "ORDERS_SETTINGS": json.dumps(settings),
            "POSTROOM_BROKER": "",
            "PYTHONDONTWRITEBYTECODE": "",  # or each start would include compiling
        }

    def _create_role(self) -> None:
        """Creates the role, and returns when the server demands its password."""
        self.server.execute(f"CREATE ROLE {ROLE} LOGIN PASSWORD '{ROLE}'")
        rules = self.server.folder / "data" / "pg_hba.conf"
        rules.write_text(f"host all {ROLE} 127.0.0.1/32 scram-sha-256\n{rules.read_text()}")
        self.server.execute("SELECT pg_reload_conf()")

        def demanded() -> bool:
            with psycopg.connect(self.server.address("postgres", ROLE), password=ROLE) as connection:
                return connection.pgconn.used_password

        if not until(demanded, TIMEOUT):
            raise RuntimeError("PostgreSQL does not ask for the password")

    def _output(self, *arguments: str) -> str:
        return subprocess.check_output([PYTHON, *arguments], text=True, cwd=self.here.folder).strip()


class Site:
    """A contender's publisher, which starts at once, and its worker."""

    def __init__(self, project: Project, contender: Contender, environment: dict[str, str]) -> None:
        self.queues = list(contender.settings.get("QUEUES", ["default"]))
        self._here = project.here
        self._worker = [PYTHON, "-m", *contender.worker.split()] if contender.worker else []
        self.environment = environment
        self._publisher = self._here.talk_to("-m", contender.publisher, python=PYTHON, **environment)
        self._migrated = False

    @contextmanager
    def at_work(self) -> Iterator[int]:
        """Runs the worker, and yields its process id. The plain loop has none, and yields 0."""
        self.wait_for_migrations()
        if not self._worker:
            yield 0
            return
        worker = self._here.start_program(*self._worker, **self.environment)
        try:
            yield worker.pid
            if worker.poll() is not None:
                raise RuntimeError(f"{' '.join(self._worker)} has ended:\n{self._here.log()[-3000:]}")
            worker.terminate()
            worker.wait(TIMEOUT)
        finally:
            rabbit.kill_group(worker)

    def ask(self, *request: object) -> Any:
        """Calls a function of the publisher, and returns its result."""
        self.wait_for_migrations()
        print(json.dumps(request), file=self._publisher.stdin, flush=True)
        return self._answer()

    def close(self) -> None:
        self._publisher.communicate(timeout=TIMEOUT)

    def wait_for_migrations(self) -> None:
        if not self._migrated:
            self._answer()
            self._migrated = True

    def _answer(self) -> Any:
        assert self._publisher.stdout is not None
        line = self._publisher.stdout.readline()
        if not line:
            raise RuntimeError(f"the publisher for {self._worker} has failed:\n{self._here.log()[-3000:]}")
        return json.loads(line)


class SlowServer:
    """An HTTP server on loopback that answers each request after ``seconds``. It runs in a thread."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._open = 0
        self.answered: list[tuple[int, float, float]] = []
        """Each request's number, and the times of its arrival and its answer."""
        self.most_at_once = 0
        self._loop = asyncio.new_event_loop()
        self._server = self._loop.run_until_complete(asyncio.start_server(self._serve, "127.0.0.1", 0, backlog=1000))
        self.port = self._server.sockets[0].getsockname()[1]
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def forget(self) -> None:
        self.answered, self.most_at_once = [], 0

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._server.close()
        self._loop.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            path = (await reader.readuntil(b"\r\n\r\n")).split()[1]
            arrived = time.monotonic()
            self._open += 1
            self.most_at_once = max(self.most_at_once, self._open)
            await asyncio.sleep(self._seconds)
            self._open -= 1
            writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")
            self.answered.append((int(path[1:]), arrived, time.monotonic()))
