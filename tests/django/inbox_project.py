"""A Django project whose handlers run exactly once."""

import contextlib
import json
import os
import shutil
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.connect import connect
from testbed.database import Database, sqlite_database
from testbed.waiting import TIMEOUT, eventually
from testbed.written import whole_lines
from tests.django.sites import PROJECT, Site
from tests.forked import Process


class Shop(Site):
    """The project on a database."""

    def __init__(self, data: Path, database: Database) -> None:
        super().__init__(data)
        self.database = database
        self.env["PROJECT_APPS"] = "ledger"
        self.env["PROJECT_DATABASES"] = json.dumps({"default": database.django})
        self.broker = connect(f"sqlite:///{data}/postroom.db")
        self._consumers: list[Process] = []

    def migrate(self, alias: str = "default") -> None:
        self.manage("migrate", "-v0", "--database", alias)

    def publish(self, queue: str, *events: tuple[str, int, str], timeout: float | None = None) -> None:
        """Publishes these ids, with what they do, whether known or not."""
        headers = {h.TIMEOUT: timeout} if timeout else {}
        messages = [
            Message(event, json.dumps({"number": number, "do": do}).encode(), dict(headers), time.time())
            for event, number, do in events
        ]
        self.broker.publish(queue, messages, 0, TIMEOUT)

    def consumer(self, *queues: str) -> Process:
        flags = [word for queue in queues for word in ("--queue", queue)]
        words = ["-m", "postroom", "process_queue", "--app", "django", *flags]  # as manage.py starts it
        path = os.pathsep.join(filter(None, [str(PROJECT), self.env.get("PYTHONPATH")]))
        env = self.env | {"DJANGO_SETTINGS_MODULE": "conf.settings", "PYTHONPATH": path}
        with Path(os.devnull).open() as nothing, (self.data / "log").open("ab") as log:
            process = Process(words, self.data, env, (nothing, log, log))
        self._consumers.append(process)
        return process

    def stop(self) -> None:
        for process in self._consumers:
            process.terminate()
        for process in self._consumers:
            process.wait(TIMEOUT)

    def end(self) -> None:
        for process in self._consumers:
            process.kill()
            process.wait()
        self.broker.close()

    def log(self) -> str:
        return (self.data / "log").read_text()

    def empty(self, *queues: str) -> bool:
        """All is done, or dead."""
        every = [self.broker.figures(queue) for queue in queues]
        return not any(each.ready or each.in_hand or each.delayed for each in every)

    def done(self, *queues: str) -> None:
        eventually(lambda: self.empty(*queues), self.log)

    def entries(self) -> dict[int, int]:
        """How often each number was booked."""
        return _booked(self.database.connect())

    def entries_abroad(self) -> dict[int, int]:
        return _booked(sqlite3.connect(self.data / "other.db", timeout=20))

    def recorded_long_ago(self, *events: str) -> None:
        with contextlib.closing(self.database.connect()) as connection:
            for event in events:
                connection.cursor().execute(
                    f"INSERT INTO postroom_inbox (queue, event_id, at) VALUES ('long ago', '{event}', 1.5)"
                )
            connection.commit()

    def remembered(self, queue: str) -> list[str]:
        """The ids in the inbox."""
        with contextlib.closing(self.database.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(f"SELECT event_id FROM postroom_inbox WHERE queue = '{queue}'")
            return [event for (event,) in cursor.fetchall() if event[0] != "?"]  # a run that never finished

    def runs(self) -> Counter[str]:
        return Counter(whole_lines(self.data / "runs"))


def _booked(connection: Any) -> dict[int, int]:
    with contextlib.closing(connection):
        cursor = connection.cursor()
        cursor.execute("SELECT number, count(*) FROM ledger_entry GROUP BY number")
        return dict(cursor.fetchall())


def on(*kinds: str) -> pytest.MarkDecorator:
    """Runs a test on each of these databases."""
    marks = {"sqlite": [], "postgres": [pytest.mark.postgres], "mariadb": [pytest.mark.mariadb]}
    chosen = [pytest.param(kind, marks=marks[kind]) for kind in kinds]
    return pytest.mark.parametrize("database", chosen, indirect=True)


@pytest.fixture
def unmigrated(tmp_path: Path, database: Database) -> Iterator[Shop]:
    shop = Shop(tmp_path, database)
    yield shop
    shop.end()


@pytest.fixture(scope="session")
def migrated_ledger(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An SQLite database after ``manage.py migrate``, which takes longer than a copy. Do not write to it."""
    folder = tmp_path_factory.mktemp("ledger")
    shop = Shop(folder, sqlite_database(folder / "database.db"))
    shop.migrate()
    shop.end()
    return folder / "database.db"


@pytest.fixture
def shop(unmigrated: Shop, migrated_ledger: Path) -> Shop:
    if unmigrated.database.kind == "sqlite":
        shutil.copy(migrated_ledger, str(unmigrated.database.django["NAME"]))
    else:
        unmigrated.migrate()
    return unmigrated
