"""The servers and processes of a round, and what faults can do with them."""

import base64
import contextlib
import json
import os
import select
import signal
import sqlite3
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Literal, TypeVar

import msgspec

from testbed import mariadb, pgbouncer, postgres
from testbed.database import DatabaseServer, sqlite_database
from testbed.mariadb import MariaDB
from testbed.pgbouncer import PgBouncer
from testbed.postgres import Postgres
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode, kill_group
from testbed.scene import Scene, kill, until
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT

from . import plan as plans
from .connections import max_connections
from .history import Fault, Harm, History, State, Trouble
from .plan import SCHEDULED, Plan

EPOCH = 1
"""The epoch of the transaction ids of the PostgreSQL on which rounds begin, so that another can have lower ones."""
APP = "soaks.chaos.app"
OBSERVER = "observer"
ENCRYPTION_KEY = base64.urlsafe_b64encode(b"for soaks".ljust(32)).decode()

S = TypeVar("S", bound=DatabaseServer)
causing: ContextVar[str] = ContextVar("causing", default="end")
"""The name of the fault that this thread causes."""


class Servers(ExitStack):
    """The servers that rounds share. Each is started when a round first needs it."""

    def __init__(self) -> None:
        super().__init__()
        self._started: dict[str, Any] = {}

    def close(self) -> None:
        """Ends them. Later rounds start new ones."""
        self._started.clear()
        super().close()

    @staticmethod
    def missing(plan: Plan) -> list[str]:
        """The servers that the plan needs besides its broker, and that are not installed."""
        needed = {plan.database, "pgbouncer" if plan.pooled else ""}
        known = {"postgres": postgres, "mariadb": mariadb, "pgbouncer": pgbouncer}
        return [name for name, server in known.items() if name in needed and not server.installed()]

    def get(self, kind: str) -> Any:
        if kind not in self._started:
            make = {
                "rabbitmq": RabbitNode,
                "postgresql": lambda: Postgres(epoch=EPOCH),
                "postgres": Postgres,
                "mariadb": MariaDB,
            }
            self._started[kind] = self.enter_context(make[kind]())
        return self._started[kind]


class Stage(ExitStack):
    """``server`` is the broker's, and changes with a failover. ``links``: each node's proxy to it. ``name``: that of
    the round's databases and virtual host."""

    def __init__(self, plan: Plan, servers: Servers, folder: Path) -> None:
        super().__init__()
        self.plan = plan
        self.name = folder.name.replace("-", "_")
        self.history = History(folder)
        self.server: Any = None
        self.database_server: Any = None
        self.pooler: Any = None
        self.links: dict[str, Proxy] = {}
        self.counts: Counter[str] = Counter()  # what faults have observed, for the result
        self.processes_lock = threading.Lock()  # held by a fault that signals or replaces processes
        self._servers = servers
        self._scene = Scene(folder, "", None)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._starting = threading.Lock()

    def set_up(self) -> None:
        """Creates the round's databases and tables. No node runs yet."""
        plan, folder = self.plan, self._scene.folder
        (folder / plans.FILE).write_bytes(msgspec.json.encode(plan))
        self._url = f"sqlite:///{self._scene.database}"
        if plan.broker == "rabbitmq":
            self.server = self._servers.get("rabbitmq")
            self._url = self.server.add_vhost(self.name)
            self.callback(self.server.delete_vhost, self.name)
        elif plan.broker == "postgresql":
            self.server = self._servers.get("postgresql")
            self._database = self._create_database(self.server)
            self._url = self.server.address(self.name)
        if plan.database == "sqlite":
            self._database = sqlite_database(folder / "application.db").django
        elif not plan.shared:
            self.database_server = self._servers.get(plan.database)
            self._database = self._create_database(self.database_server)
        if plan.pooled:
            self.pooler = self.enter_context(PgBouncer(self.server, "server_login_retry = 1"))
        if self.server is not None:
            self._first_port = self.server.port
            for node in (*plan.nodes, OBSERVER):
                self.links[node] = self.enter_context(closing(Proxy(self._port_for(node))))
        self._later_servers = self.enter_context(ExitStack())
        self.callback(self._scene.end)
        self._observer = self._scene.talk_to("-m", f"{APP}.observer", **self._environment(OBSERVER))
        if self._answer() != "ready\n":
            raise RuntimeError("the application's tables could not be created")

    def _create_database(self, server: DatabaseServer) -> dict[str, Any]:
        def drop() -> None:
            if not server.running:  # after a failover
                server.start()
            server.drop(self.name)

        if isinstance(server, Postgres):
            server.set_max_connections(max_connections(self.plan))
        self.callback(drop)
        return server.create(self.name).django

    def _port_for(self, node: str) -> int:
        return self.pooler.port if node in self.plan.pooled else self.server.port

    def _environment(self, node: str) -> dict[str, str]:
        url, database = self._url, self._database
        if self.plan.shared:
            url, database = "", {**database, "PORT": self.links[node].port}
        elif self.links:
            url = url.replace(f":{self._first_port}/", f":{self.links[node].port}/")
        if self.plan.seed % 2:  # Django's default, with which Postroom keeps connections and resets them
            database = {**database, "CONN_MAX_AGE": 0}
        return {
            **({"DJANGO_SETTINGS_MODULE": f"{APP}.settings"} if self.plan.framework == "django" else {}),
            **({"POSTROOM_CELERY": f"{APP}.celery_tasks:app"} if self.plan.tasks else {}),
            **({"POSTROOM_ENCRYPTION_KEYS": ENCRYPTION_KEY} if self.plan.streams else {}),
            "POSTROOM_BROKER": url,
            "CHAOS_DATABASE": json.dumps(database),
            "CHAOS_NODE": node,
        }

    @contextlib.contextmanager
    def harming(self, harm: Harm, nodes: list[str], pid: int = 0, how: str = "") -> Iterator[None]:
        """Records that a fault does this harm while the block runs."""
        began = time.monotonic()
        yield
        self.history.write(Fault(began, time.monotonic(), causing.get(), harm, nodes, pid, how))

    # Processes

    def start(self, node: str) -> None:
        app = "django" if self.plan.framework == "django" else f"{APP}.workers"
        arguments = {
            "publisher": (f"{APP}.publisher",),
            "consumer": ("postroom", "worker", "--verbose", "--app", app),
            "relay": ("postroom", "relay", "--app", app),
        }[node.partition("-")[0]]
        arguments += tuple(self.plan.flags(node))
        with self._starting:
            self._processes[node] = self._scene.start("-m", *arguments, log=node, **self._environment(node))

    def pid(self, node: str) -> int:
        return self._processes[node].pid

    def kill(self, node: str) -> None:
        """SIGKILL, also to a publisher's children. A consumer's executors must end by themselves."""
        process = self._processes.pop(node)
        if process.poll() is not None:
            self._trouble(node, f"ended by itself with status {process.returncode}")
            return
        if node in self.plan.consumers:
            kill(process.pid)
            process.wait()
        else:
            kill_group(process)

    def stop(self, node: str) -> None:
        """SIGTERM, which must end the process with status 0."""
        process = self._processes.pop(node)
        until(lambda: process.poll() is not None or _handles_sigterm(process.pid), STARTUP_TIMEOUT)
        if process.poll() is not None:
            self._trouble(node, f"ended by itself with status {process.returncode}")
            return
        process.terminate()
        if not until(lambda: process.poll() is not None, TIMEOUT):
            self._trouble(node, f"did not end within {TIMEOUT:g} s of SIGTERM")
            kill_group(process)
        elif process.returncode != 0:
            self._trouble(node, f"ended with status {process.returncode} after SIGTERM")

    @contextlib.contextmanager
    def stopped(self, nodes: list[str]) -> Iterator[None]:
        """Stops these nodes one after the other, and starts them again after the block."""
        with self.processes_lock if nodes else contextlib.nullcontext():
            for node in nodes:
                with self.harming(Harm.STOP, [node]):
                    self.stop(node)
            yield
            for node in nodes:
                self.start(node)

    def _trouble(self, node: str, what: str) -> None:
        self.history.write(Trouble(time.monotonic(), node, what))

    # PostgreSQL

    def keep(self, server: S) -> S:
        """Starts a further server, which lasts until the end of the round."""
        return self._later_servers.enter_context(server)

    def lock_out(self) -> None:
        """Ends all connections to the server, and refuses new ones until ``switch_to``."""
        for link in self.links.values():
            link.redirect(None)

    def switch_to(self, server: Postgres) -> None:
        """The address of the database leads to this server from now on."""
        self.lock_out()
        self.server = server
        if self.pooler is not None:
            self.pooler.follow(server)
        for node, link in self.links.items():
            link.redirect(self._port_for(node))

    # The state

    def look(self, request: Literal["", "results", "hasten", "read", "unschedule", "resume"] = "") -> State:
        """Asks the observer. With ``results``, it also reads the kept results and the checkpoints. With ``hasten``,
        it first makes the delayed events of flows due. With ``read``, it first reads the delayed events. With
        ``unschedule``, it first deletes the schedules that were set at run time. With ``resume``, it first
        resumes the paused keys."""
        assert self._observer.stdin is not None
        print(request, file=self._observer.stdin, flush=True)
        state = msgspec.json.decode(self._answer(), type=State)
        state.left |= {f"rows in {table}": rows for table, rows in self._rows().items() if rows}
        return state

    def _answer(self) -> str:
        """Returns the observer's next line. An empty line only says that it is making progress."""
        assert self._observer.stdout is not None
        received = b""
        while not received.endswith(b"\n"):
            if not select.select([self._observer.stdout], [], [], 3 * TIMEOUT)[0]:
                raise RuntimeError("the observer does not answer")
            if not (more := os.read(self._observer.stdout.fileno(), 1 << 16)):
                break
            received = (received + more).lstrip()
        return received.decode()

    def _rows(self) -> dict[str, int]:
        """Counts rows in the broker's tables directly, because commands do not show those that are hidden.
        The schedule may publish until its consumer stops, so its events are left out."""
        if self.plan.broker == "postgresql":
            count = f"SELECT count(*) FROM postroom.{{}} WHERE lane <> '{SCHEDULED}' AND right(lane, 6) <> '#lines'"
            return {
                each: self.server.value(count.format(each), self.name) for each in ("events", "delayed", "claims")
            }
        if self.plan.broker == "sqlite":
            with closing(sqlite3.connect(self._scene.database, timeout=TIMEOUT)) as file:
                scheduled = "SELECT id FROM queues WHERE name = ?"
                count = f"SELECT count(*) FROM events WHERE seq > 0 AND queue > 0 AND queue NOT IN ({scheduled})"
                ((events,),) = file.execute(count, [SCHEDULED])
                damage = [line for (line,) in file.execute("PRAGMA integrity_check") if line != "ok"]
            return {"events": events, "the report of integrity_check": len(damage)}
        return {}


def _handles_sigterm(pid: int) -> bool:
    """Whether a process has started far enough to stop gracefully."""
    status = Path(f"/proc/{pid}/status").read_text()
    return bool(int(status.partition("SigCgt:")[2].split()[0], 16) >> (signal.SIGTERM - 1) & 1)
