"""Runs a generated history on SQLite or PostgreSQL deterministically.

The database reads the test's clock, and the test does the work of each session's thread.
"""

import sqlite3
import time
from contextlib import contextmanager
from functools import partial

import psycopg

from postroom.brokers.lines.store import LineStore
from postroom.brokers.sqlite.schema import NOW
from postroom.brokers.tables.session_thread import SessionThread

POLL_INTERVAL = 1.1
"""The seconds after which a session of either broker has polled."""
QUIET_PASSES = 3

# A timestamp has only microseconds, so this clock returns seconds, which ``extract`` passes on.
POSTGRESQL_CLOCK = """
CREATE TABLE public.clock AS SELECT 0::float8 AS seconds;
CREATE FUNCTION public.clock_timestamp() RETURNS float8 LANGUAGE sql AS 'SELECT seconds FROM public.clock';
CREATE FUNCTION pg_catalog."extract"(text, float8) RETURNS float8 LANGUAGE sql AS 'SELECT $2';
CREATE FUNCTION pg_catalog.date_part(text, float8) RETURNS float8 LANGUAGE sql AS 'SELECT $2';
ALTER DATABASE "{database}" SET search_path = public, pg_catalog
"""


class Tables:
    """Steps the sessions' threads by hand.

    To make the sessions poll, it advances the monotonic clock while the broker's time stands still.
    """

    def __init__(self, url):
        self.url = url
        self.threads = []
        self.ahead = 0.0

    def install(self, monkeypatch):
        def start(thread):
            self.threads.append(thread)
            thread._work()
            return thread._started

        def stop(thread):
            self.threads.remove(thread)
            try:
                thread._leave()
            finally:
                thread._end(None)
            return thread._stopped

        monotonic = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + self.ahead)
        monkeypatch.setattr(SessionThread, "start", start)
        monkeypatch.setattr(SessionThread, "stop", stop)
        monkeypatch.setattr(LineStore, "reconcile_interval", 0.0)
        self.set_clock()

    def set_clock(self):
        """Tells the database of a change of ``time.time``."""

    def run_commands(self):
        for thread in self.threads:
            if thread.commands:
                self.work(thread)

    def poll(self):
        self.run_commands()
        for _ in range(QUIET_PASSES):
            self.ahead += POLL_INTERVAL
            for thread in self.threads:
                self.work(thread)

    def work(self, thread):
        thread._sleep(0)
        for _ in range(5):
            if thread._next_turn() <= time.monotonic():
                thread._work()


class SQLiteTables(Tables):
    def install(self, monkeypatch):
        class Connection(sqlite3.Connection):
            def __init__(self, *args, **options):
                super().__init__(*args, **options)
                self.create_function("clock", 0, time.time)

            def execute(self, statement, *args):
                return super().execute(statement.replace(NOW, "clock()"), *args)

            def executemany(self, statement, *args):
                return super().executemany(statement.replace(NOW, "clock()"), *args)

        monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Connection))
        super().install(monkeypatch)


class PostgreSQLTables(Tables):
    def __init__(self, url, connection):
        super().__init__(url)
        self.connection = connection
        connection.execute(POSTGRESQL_CLOCK.format(database=connection.info.dbname))

    def set_clock(self):
        self.connection.execute("UPDATE public.clock SET seconds = %s", [time.time()])


@contextmanager
def postgresql_tables(server, database):
    server.create(database)
    try:
        with psycopg.connect(server.address(database), autocommit=True) as connection:
            yield PostgreSQLTables(server.address(database), connection)
    finally:
        server.drop(database)
