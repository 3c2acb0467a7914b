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
    """The test project with the app ``ledger``, on the given database."""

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
        """Publishes a message for each ``(id, number, action)``, even if its id was published before."""
        headers = {h.TIMEOUT: timeout} if timeout else {}
        messages = [
            Message(event_id, json.dumps({"number": number, "do": action}).encode(), dict(headers), time.time())
            for event_id, number, action in events
        ]
        self.broker.publish(queue, messages, 0, TIMEOUT)

    def consumer(self, *queues: str) -> Process:
        flags = [word for queue in queues for word in ("--queue", queue)]
        arguments = ["-m", "postroom", "process_queue", "--app", "django", *flags]  # as manage.py starts it
        path = os.pathsep.join(filter(None, [str(PROJECT), self.env.get("PYTHONPATH")]))
        env = self.env | {"DJANGO_SETTINGS_MODULE": "conf.settings", "PYTHONPATH": path}
        with Path(os.devnull).open() as stdin, (self.data / "log").open("ab") as log:
            process = Process(arguments, self.data, env, (stdin, log, log))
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
        """Returns whether the queues have no ready, running or delayed events."""
        all_figures = [self.broker.figures(queue) for queue in queues]
        return not any(figures.ready or figures.in_hand or figures.delayed for figures in all_figures)

    def wait_until_empty(self, *queues: str) -> None:
        """Waits until the queues are empty."""
        eventually(lambda: self.empty(*queues), self.log)

    def entries(self) -> dict[int, int]:
        """Returns the count of ledger entries for each number."""
        return _count_entries(self.database.connect())

    def entries_in_other_database(self) -> dict[int, int]:
        """Returns the count of ledger entries for each number in the database ``other``."""
        return _count_entries(sqlite3.connect(self.data / "other.db", timeout=20))

    def insert_expired_rows(self, *events: str) -> None:
        """Inserts expired rows with these event ids into the inbox."""
        with contextlib.closing(self.database.connect()) as connection:
            for event_id in events:
                connection.cursor().execute(
                    f"INSERT INTO postroom_inbox (queue, event_id, at) VALUES ('long ago', '{event_id}', 1.5)"
                )
            connection.commit()

    def inbox_ids(self, queue: str) -> list[str]:
        """Returns the ids of the queue's finished events in the inbox."""
        with contextlib.closing(self.database.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(f"SELECT event_id FROM postroom_inbox WHERE queue = '{queue}'")
            return [
                event_id for (event_id,) in cursor.fetchall() if event_id[0] != "?"
            ]  # "?" marks an unfinished run.

    def runs(self) -> Counter[str]:
        return Counter(whole_lines(self.data / "runs"))


def _count_entries(connection: Any) -> dict[int, int]:
    with contextlib.closing(connection):
        cursor = connection.cursor()
        cursor.execute("SELECT number, count(*) FROM ledger_entry GROUP BY number")
        return dict(cursor.fetchall())


def on(*kinds: str) -> pytest.MarkDecorator:
    """Runs a test on each of these databases."""
    marks = {"sqlite": [], "postgres": [pytest.mark.postgres], "mariadb": [pytest.mark.mariadb]}
    parameters = [pytest.param(kind, marks=marks[kind]) for kind in kinds]
    return pytest.mark.parametrize("database", parameters, indirect=True)


@pytest.fixture
def unmigrated(tmp_path: Path, database: Database) -> Iterator[Shop]:
    shop = Shop(tmp_path, database)
    yield shop
    shop.end()


@pytest.fixture(scope="session")
def migrated_ledger(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a migrated SQLite file for tests to copy, which is faster than migrating. Do not write to it."""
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
