"""Runs the shop in ``all_apps_project``, with real workers, a mail server and the push services."""

import asyncio
import json
import socket
import tempfile
import uuid
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import postroom
from testbed.push_services import PushServices
from testbed.smtp import MailServer
from testbed.waiting import STARTUP_TIMEOUT, eventually
from testbed.written import whole_lines
from tests import forked
from tests.django_projects.projects import environment

PROJECT = Path(__file__).with_name("all_apps_project")
SOURCE = Path(postroom.__file__).parents[1]
SERVE = "import django; django.setup(); from shop.web import serve; serve()"

BROKERS = [
    "sqlite",
    pytest.param("postgresql", marks=[pytest.mark.postgres, pytest.mark.slow]),
    pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
]

PATIENCE = 25.0
"""Seconds to wait for a condition. It is less than the timeout of any handler, which would clear a blocked queue."""


class GatedMailServer(MailServer):
    """Lists the recipients in ``offered`` as their mails arrive, and keeps a mail waiting while the gate is closed
    that the first word of its address names."""

    def __init__(self, gates):
        super().__init__()
        self.offered = []
        self._gates = gates

    async def handle_DATA(self, server, session, envelope):  # noqa: N802
        recipient = envelope.rcpt_tos[0]
        self.offered.append(recipient)
        gate = self._gates / recipient.partition("@")[0].partition(".")[0]
        while gate.exists():
            await asyncio.sleep(0.02)
        return await super().handle_DATA(server, session, envelope)

    def recipients(self):
        return [recipient for mail in self.received for recipient in mail.recipients]


class WatchedPushServices(PushServices):
    """Knows the connections to each host."""

    def __init__(self, folder):
        super().__init__(folder)
        self._writers = defaultdict(list)

    async def _serve(self, host, reader, writer):
        self._writers[host].append(writer)
        await super()._serve(host, reader, writer)

    def has_lost_connection(self, host):
        return any(writer.is_closing() for writer in self._writers[host])

    def hang_up(self, host):
        for writer in self._writers.pop(host, []):
            self._loop.call_soon_threadsafe(writer.close)

    def titles(self):
        return [notification.title for notification in self.received]


class Shop:
    """The shop's processes. They work in ``folder``, and end with ``stack``."""

    def __init__(self, stack, folder, database, broker):
        self.folder = folder
        self.database = database
        self.broker = broker
        self._stack = stack
        self._workers = []
        (folder / "gates").mkdir()
        (folder / "notes").touch()
        self.mail_server = stack.enter_context(GatedMailServer(folder / "gates"))
        self.push_services = stack.enter_context(WatchedPushServices(folder))
        settings = self.push_services.settings | {
            "DATABASES": {"default": database.django | {"CONN_MAX_AGE": None}},
            "POSTROOM": {"BROKER": broker, "PUBLISH_TIMEOUT": PATIENCE},
            "EMAIL_PORT": self.mail_server.port,
        }
        self._environment = environment(
            DJANGO_SETTINGS_MODULE="shop.settings",
            PROJECT_SETTINGS=json.dumps(settings),
            PYTHONPATH=f"{PROJECT}:{SOURCE}",
            no_proxy="",
            NO_PROXY="",
            **self.push_services.environment,
        )
        self._start_web_process()

    def _start_web_process(self):
        ours, theirs = socket.socketpair()
        self._web_errors = self._stack.enter_context(tempfile.TemporaryFile("w+"))  # noqa: SIM115
        with ours, theirs:
            ours.settimeout(STARTUP_TIMEOUT)
            self._web = self._stack.enter_context(ours.makefile("rw"))
            streams = (theirs, theirs, self._web_errors)
            process = forked.Process(["-c", SERVE], self.folder, self._environment, streams)
        self._stack.callback(process.wait, STARTUP_TIMEOUT)
        self._stack.callback(process.kill)

    def call(self, function, *arguments):
        """Returns the result of a function of ``shop/web.py``."""
        print(json.dumps([function, arguments]), file=self._web, flush=True)
        result = self._web.readline()
        if not result:
            self._web_errors.seek(0)
            pytest.fail(f"the web process has ended:\n{self._web_errors.read()}")
        return json.loads(result)

    def start(self, *command):
        """Starts a command of ``manage.py`` that runs until it is stopped."""
        process = forked.start(["-m", "django", *command], self.folder, self._environment)
        self._workers.append(process)
        self._stack.callback(process.wait, STARTUP_TIMEOUT)
        self._stack.callback(process.terminate)

    def logs(self):
        return ["".join(worker.written()) for worker in self._workers]

    def notes(self, prefix=""):
        """Returns what the shop's code has noted in the workers, in the order in which it happened."""
        return [line for line in whole_lines(self.folder / "notes") if line.startswith(prefix)]

    def until(self, condition, failure, timeout=PATIENCE):
        def with_logs(message):
            return "\n".join([message, *(log[-1500:] for log in self.logs())])

        def is_met():
            assert all(worker.poll() is None for worker in self._workers), with_logs("a worker has ended")
            return condition()

        eventually(is_met, lambda: with_logs(failure() if callable(failure) else failure), timeout)

    @contextmanager
    def closed_gate(self, name):
        """Holds up the items and the mails whose first word is ``name``."""
        with _existing(self.folder / "gates" / name):
            yield

    @contextmanager
    def hurrying(self):
        """Lets the shop's code finish its items at once."""
        with _existing(self.folder / "hurry"):
            yield


@contextmanager
def _existing(file):
    file.touch()
    try:
        yield
    finally:
        file.unlink()


@contextmanager
def new_database(server):
    """Yields the name of a new database on a PostgreSQL server, and the database."""
    name = f"t{uuid.uuid4().hex}"
    try:
        yield name, server.create(name)
    finally:
        server.drop(name)


@contextmanager
def open_shop(request, folder, database):
    """Yields a shop without tables or workers, on the kind of broker that is the fixture's parameter."""
    with ExitStack() as stack:
        if request.param == "sqlite":
            broker = f"sqlite:///{folder}/queues.db"
        elif request.param == "rabbitmq":
            broker = request.getfixturevalue("rabbit_node").add_vhost(f"tests-{uuid.uuid4().hex}")
        else:
            server = request.getfixturevalue("postgres_server")
            name, _ = stack.enter_context(new_database(server))
            broker = server.address(name)
        yield Shop(stack, folder, database, broker)
