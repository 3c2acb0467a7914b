"""Runs the programs of a round on one worker, and returns the journal."""

import contextlib
import shutil
import threading
import uuid
from pathlib import Path

import msgspec

from testbed.postgres import Postgres
from testbed.rabbit import RabbitNode
from testbed.scene import Scene, scene, until
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT

from . import journal
from .programs import Plan

APP = f"{__package__}.app"
PROCESSES = "6"


class NotPlayed(Exception):
    """The programs did not come to an end."""


class Servers(contextlib.ExitStack):
    """The servers that all rounds share. RabbitMQ is started unless one is given, and PostgreSQL at its first use."""

    def __init__(self, rabbit: RabbitNode | None = None) -> None:
        super().__init__()
        self._rabbit = rabbit or self.enter_context(RabbitNode())
        self._postgres: Postgres | None = None
        self._lock = threading.Lock()

    def url(self, server: str, ending: contextlib.ExitStack) -> str:
        """Returns the URL of a new virtual host or database, which ``ending`` deletes."""
        name = f"differential_{uuid.uuid4().hex}"
        with self._lock:
            if server == "rabbitmq":
                ending.callback(self._delete_vhost, name)
                return self._rabbit.add_vhost(name)
            self._postgres = self._postgres or self.enter_context(Postgres())
            self._postgres.create(name)
            ending.callback(self._postgres.execute, f"DROP DATABASE {name} WITH (FORCE)")
            return self._postgres.address(name)

    def _delete_vhost(self, name: str) -> None:
        with self._lock:
            self._rabbit.delete_vhost(name)


def on_celery(plan: Plan, servers: Servers, logs: Path) -> list[journal.Fact]:
    """Celery's worker uses RabbitMQ. The result backend ``postroom://`` is in SQLite."""
    worker = "celery", "-A", APP, "worker", "-Q", "chords", "--without-mingle", "--without-gossip"
    with contextlib.ExitStack() as ending:
        settings = {"TASKS_BROKER": servers.url("rabbitmq", ending), **_backend(plan, servers, ending, logs)}
        with scene("sqlite") as here:
            return _play(plan, here, worker, settings, logs)


def on_postroom(plan: Plan, broker: str, servers: Servers, logs: Path) -> list[journal.Fact]:
    worker = "postroom", "worker", "-Q", "celery,chords"
    with contextlib.ExitStack() as ending:
        settings = {"TASKS_BROKER": "postroom://", "POSTROOM_CELERY": f"{APP}:app"}
        settings.update(_backend(plan, servers, ending, logs))
        with scene(broker if broker == "sqlite" else servers.url(broker, ending)) as here:
            return _play(plan, here, worker, settings, logs)


def _backend(plan: Plan, servers: Servers, ending: contextlib.ExitStack, logs: Path) -> dict[str, str]:
    if plan.backend == "db+postgresql":
        url = servers.url("postgresql", ending).replace("postgresql:", "db+postgresql+psycopg:")
    elif plan.backend == "db+sqlite":
        url = f"db+sqlite:///{logs}-results.db?timeout={TIMEOUT}"
    else:
        url = "postroom://" if plan.backend == "postroom" else "disabled"
    return {"TASKS_BACKEND": url}


def _play(
    plan: Plan, here: Scene, worker: tuple[str, ...], settings: dict[str, str], logs: Path
) -> list[journal.Fact]:
    (here.folder / "plan.json").write_bytes(msgspec.json.encode(plan))
    client = here.start("-m", f"{__package__}.client", log="client", **settings)
    until(lambda: (here.folder / "start").exists() or client.poll() is not None, STARTUP_TIMEOUT)
    process = here.start("-m", *worker, "-c", PROCESSES, "-l", "info", log="worker", **settings)
    until(lambda: client.poll() is not None or process.poll() is not None, STARTUP_TIMEOUT + 4 * TIMEOUT)
    logs.mkdir()
    for path in [*here.folder.glob("stderr-*"), *here.folder.glob("journal")]:
        shutil.copy(path, logs)
    if client.poll() != 0:
        raise NotPlayed(f"on {worker[0]}, the client has the status {client.poll()}, and the worker {process.poll()}")
    return journal.read(here.folder)
