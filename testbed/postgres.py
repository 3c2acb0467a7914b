"""A private PostgreSQL server in a temporary folder, for tests and benchmarks.

    with Postgres() as server:
        database = server.create("shop")
        database.connect()      # with the driver that drivers.py selects
        server.address("shop")  # the URL of a broker
        server.kill()           # SIGKILL; committed data survives
        server.start()

    with Replica(server) as replica:
        replica.promote()

They listen on free ports of loopback and on a socket in their own folders. When the process that made a server dies,
however it dies, a watchdog ends the server and removes its folder. As root it runs as another user, since PostgreSQL
refuses root.

The newest installed version is used, unless POSTROOM_TEST_POSTGRES names the folder of another version's programs.
"""

import os
import pwd
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from testbed.database import Database, DatabaseServer
from testbed.drivers import driver
from testbed.waiting import STARTUP_TIMEOUT, eventually

OWNER = "postroom"  # the server's first user; loopback needs no password
CHOSEN = os.environ.get("POSTROOM_TEST_POSTGRES") or None


def programs() -> Path | None:
    """Returns the folder of the server's programs. Debian has one for each version; other systems use PATH."""
    if CHOSEN is not None:
        return Path(CHOSEN).resolve()
    versions = [path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/postgres")]
    if versions:
        return max(versions, key=lambda path: float(path.parent.name))
    program = shutil.which("postgres")
    return Path(program).resolve().parent if program else None


def installed() -> bool:
    """Returns whether PostgreSQL is installed."""
    folder = programs()
    return folder is not None and (folder / "postgres").exists()


class Postgres(DatabaseServer):
    """A private PostgreSQL server. ``options`` are lines of postgresql.conf, such as ``wal_level=logical``. Its
    transaction ids start at ``epoch * 2**32``."""

    kind = "postgres"
    _stop_signal = signal.SIGINT
    _quit_signal = signal.SIGQUIT

    def __init__(self, *options: str, fsync: bool = False, epoch: int = 0) -> None:
        self._options = options
        self._epoch = epoch
        super().__init__(fsync=fsync)

    def create(self, name: str, template: str = "template1") -> Database:
        self.execute(f'CREATE DATABASE "{name}" TEMPLATE "{template}"')

        def connect() -> Any:
            parameters = {"host": "127.0.0.1", "port": self.port, "user": OWNER, "dbname": name}
            return driver(self.kind).connect(**parameters, connect_timeout=60)

        django = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": name,
            "USER": OWNER,
            "HOST": "127.0.0.1",
            "PORT": str(self.port),
        }
        url = f"{driver(self.kind).scheme}://{OWNER}@127.0.0.1:{self.port}/{name}"
        return Database(self.kind, django, connect, url)

    def drop(self, name: str) -> None:
        self.execute(f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE)')

    def create_role(self, name: str, **settings: str) -> None:
        """Creates a role that can log in and owns nothing, with settings such as ``statement_timeout``."""
        self.execute(f'CREATE ROLE "{name}" LOGIN')
        for setting, value in settings.items():
            self.execute(f"ALTER ROLE \"{name}\" SET {setting} = '{value}'")

    def set_max_connections(self, limit: int) -> None:
        """Restarts the server with this limit, unless it already has it. Replicas that are made later inherit it."""
        if int(self.value("SHOW max_connections")) != limit:
            self.execute(f"ALTER SYSTEM SET max_connections = {limit}")
            self.restart()

    def address(self, database: str, user: str = OWNER) -> str:
        """Returns the URL of the broker in this database."""
        return f"postgresql://{user}@127.0.0.1:{self.port}/{database}"

    def execute(self, statement: str, database: str = "postgres") -> None:
        """Runs one statement as the superuser."""
        with self._connect(database, autocommit=True) as connection:
            connection.execute(statement)

    def value(self, query: str, database: str = "postgres") -> Any:
        """Runs a query, and returns its single value."""
        with self._connect(database, autocommit=True) as connection:
            ((value,),) = connection.execute(query).fetchall()
        return value

    def dump(self, database: str, *options: str) -> bytes:
        """Returns the output of ``pg_dump`` for a database."""
        return self._run_client("pg_dump", *options, self.address(database))

    def restore(self, database: str, dump: bytes) -> None:
        """Creates a database from a dump."""
        self.create(database)
        self.load(database, dump)

    def load(self, database: str, dump: bytes) -> None:
        """Runs a dump, or a part of one, in an existing database."""
        self._run_client("psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", self.address(database), stdin=dump)

    def restart_sequences(self, database: str, *, after_rows: bool) -> None:
        """Resets the sequences of identity columns to their start, where logical replication leaves them. With
        ``after_rows``, each continues after the highest value in its table, which is the usual repair."""
        with self._connect(database, autocommit=True) as connection:
            columns = connection.execute(
                "SELECT attrelid::regclass::text, attname FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid"
                " WHERE attidentity <> '' AND relkind = 'r'"
            )
            for table, column in columns.fetchall():
                sequence = f"pg_get_serial_sequence('{table}', '{column}')"
                highest = f"(SELECT max({column}) FROM {table})" if after_rows else "NULL"
                connection.execute(f"SELECT setval({sequence}, coalesce({highest}, 0) + 1, false)")

    def crash(self) -> None:
        """Kills one backend process. The server then closes all connections and runs crash recovery."""
        with self._connect("postgres") as connection:
            os.kill(connection.info.backend_pid, signal.SIGKILL)

    def _initialise(self) -> None:
        self._chown_folder()
        self._run(
            [
                self._program("initdb"),
                f"--pgdata={self.folder}/data",
                f"--username={OWNER}",
                "--auth=trust",
                "--encoding=UTF8",
                "--locale=C",
                "--no-sync",
            ]
        )
        if self._epoch:
            self._run([self._program("pg_resetwal"), f"--epoch={self._epoch}", f"{self.folder}/data"])

    def _run_client(self, program: str, *arguments: str, stdin: bytes = b"") -> bytes:
        result = subprocess.run(
            [self._program(program), *arguments], input=stdin, capture_output=True, timeout=STARTUP_TIMEOUT
        )
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout

    def _chown_folder(self) -> None:
        user = self._user()
        if user is not None:
            shutil.chown(self.folder, user)

    def _command(self) -> list[str]:
        options = [
            f"port={self.port}",
            "listen_addresses=127.0.0.1",
            f"unix_socket_directories={self.folder}",
            *self._options,
        ]
        if not self._fsync:
            options += ["fsync=off", "full_page_writes=off"]
        return [
            self._program("postgres"),
            "-D",
            f"{self.folder}/data",
            *(word for option in options for word in ("-c", option)),
        ]

    def _is_ready(self) -> bool:
        from psycopg import OperationalError

        try:
            self._connect("postgres").close()
        except OperationalError:
            return False
        return True

    def _user(self) -> str | None:
        if os.getuid() != 0:
            return None
        user_names = {entry.pw_name for entry in pwd.getpwall()}
        return "postgres" if "postgres" in user_names else "nobody"

    def _program(self, name: str) -> str:
        folder = programs()
        assert folder is not None, "PostgreSQL is not installed"
        return str(folder / name)

    def _connect(self, database: str, *, autocommit: bool = False) -> Any:
        import psycopg

        return psycopg.connect(
            host="127.0.0.1",
            port=self.port,
            user=OWNER,
            dbname=database,
            connect_timeout=60,
            autocommit=autocommit,
        )


class Replica(Postgres):
    """A streaming replica of a running server. It is read-only until it is promoted."""

    def __init__(self, primary: Postgres, *options: str, fsync: bool = False) -> None:
        self._primary = primary
        super().__init__(*options, fsync=fsync)

    def catch_up(self) -> None:
        """Waits until the replica has received all WAL that the primary has flushed so far."""
        flushed_lsn = self._primary.value("SELECT pg_current_wal_flush_lsn()")
        eventually(lambda: self.value(f"SELECT pg_last_wal_receive_lsn() >= '{flushed_lsn}'"), self.log)

    def cut_off(self) -> None:
        """Stops replication, and waits until the replica has disconnected from the primary."""
        self.execute("ALTER SYSTEM SET primary_conninfo = ''")
        self.execute("SELECT pg_reload_conf()")
        with self._connect("postgres", autocommit=True) as connection:
            while connection.execute("SELECT FROM pg_stat_wal_receiver").fetchall():
                time.sleep(0.01)

    def promote(self) -> None:
        """Promotes the replica to a primary, and waits until it accepts writes."""
        self.execute("SELECT pg_promote()")

    def _initialise(self) -> None:
        self._chown_folder()
        primary = f"host=127.0.0.1 port={self._primary.port} user={OWNER}"
        options = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
        self._run([self._program("pg_basebackup"), f"--pgdata={self.folder}/data", f"--dbname={primary}", *options])
