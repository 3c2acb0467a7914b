"""A sample application that uses an outbox without Django: its package, its tables and its relay."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from testbed import drivers
from testbed.database import Database
from testbed.waiting import TIMEOUT
from tests import forked

PACKAGE = """
from postroom import Queue, configure
configure(broker="sqlite:///{folder}/postroom.db", app="shop", outbox="shop.database:connect")
"""

CONNECT = {
    "sqlite3": """
import sqlite3
def connect():
    connection = sqlite3.connect({NAME!r})
    connection.row_factory = lambda cursor, row: dict(zip([column[0] for column in cursor.description], row))
    return connection
""",
    "psycopg": """
import psycopg
from psycopg.rows import dict_row
def connect():
    return psycopg.connect(host={HOST!r}, port={PORT!r}, user={USER!r}, dbname={NAME!r}, row_factory=dict_row)
""",
    "psycopg2": """
import psycopg2
from psycopg2.extras import RealDictCursor
def connect():
    return psycopg2.connect(
        host={HOST!r}, port={PORT!r}, user={USER!r}, dbname={NAME!r}, cursor_factory=RealDictCursor
    )
""",
    "pymysql": """
import pymysql
def connect():
    return pymysql.connect(
        host={HOST!r}, port=int({PORT!r}), user={USER!r}, database={NAME!r}, cursorclass=pymysql.cursors.DictCursor
    )
""",
    "mysqlclient": """
import MySQLdb
from MySQLdb.cursors import DictCursor
def connect():
    return MySQLdb.connect(
        host={HOST!r}, port=int({PORT!r}), user={USER!r}, database={NAME!r}, cursorclass=DictCursor
    )
""",
    "mariadb": """
import mariadb
def connect():
    return mariadb.connect(host={HOST!r}, port=int({PORT!r}), user={USER!r}, database={NAME!r})
""",
}
POOLED = """
from sqlalchemy import create_engine
engine = create_engine({url!r})
def connect():
    return engine.raw_connection()
"""


class Shop:
    """The package ``shop`` in ``folder``. Its relay's connections return rows as dicts, as a user's may."""

    def __init__(self, folder: Path, database: Database) -> None:
        self.folder = folder
        (folder / "shop").mkdir()
        (folder / "shop" / "__init__.py").write_text(PACKAGE.format(folder=folder))
        name = "sqlite3" if database.kind == "sqlite" else drivers.driver_name(database.kind)
        self.write_database_module(CONNECT[name].format(**database.django))
        self.pooled = POOLED.format(url=database.url)
        self.broker: Broker = connect(f"sqlite:///{folder}/postroom.db")

    def write_database_module(self, source: str) -> None:
        """Writes ``shop/database.py``, which must define ``connect()``."""
        (self.folder / "shop" / "database.py").write_text(source)

    def postroom(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs ``postroom ARGUMENTS`` for this application, and returns its result."""
        return forked.run(["-m", "postroom", *arguments, "--app", "shop"], self.folder, self._environment())

    @contextlib.contextmanager
    def relaying(self) -> Iterator[None]:
        """Runs ``postroom relay`` during the block, and asserts that it then exits with status 0 on SIGTERM."""
        arguments = ["-m", "postroom", "relay", "--app", "shop"]
        with Path(os.devnull).open() as devnull, (self.folder / "log").open("a") as log:
            relay = forked.Process(arguments, self.folder, self._environment(), (devnull, log, log))
        try:
            yield
            relay.send_signal(signal.SIGTERM)
            assert relay.wait(TIMEOUT) == 0, (self.folder / "log").read_text()
        finally:
            relay.kill()
            relay.wait()

    def arrived(self, queue: str, count: int, delayed: int = 0) -> list[Message]:
        """Waits until at least ``count`` events are ready and ``delayed`` are delayed, and returns the queue's
        events in order. Raises TimeoutError with the relay's log."""
        deadline = time.monotonic() + TIMEOUT
        while (figures := self.broker.figures(queue)).ready < count or (figures.delayed or 0) < delayed:
            if time.monotonic() > deadline:
                raise TimeoutError((self.folder / "log").read_text())
            time.sleep(0.05)
        return self.broker.peek(queue, 100_000)

    def _environment(self) -> dict[str, str]:
        excluded_prefixes = ("POSTROOM_", "DJANGO_")
        return {name: value for name, value in os.environ.items() if not name.startswith(excluded_prefixes)}
