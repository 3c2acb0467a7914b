"""A private MariaDB server in a temporary folder, for tests and benchmarks.

    with MariaDB() as server:
        database = server.create("shop")
        database.connect()      # pymysql, or what drivers.py says
        server.kill()           # as kill -9, what was committed stays
        server.start()

It listens on a free port of loopback and on a socket in its own folder. When the process that made it dies, however
it dies, a watchdog ends the server and removes its folder.

Django has no engine for PyMySQL: settings that take ``Database.django`` begin with
``import pymysql; pymysql.install_as_MySQLdb()``, unless the driver is mysqlclient.
"""

import getpass
import os
import shutil
from pathlib import Path
from typing import Any

import pymysql
from pymysql.constants import ER

from testbed.database import Database, DatabaseServer
from testbed.drivers import DRIVERS, driver, named

SEARCHED = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin"])


def program(name: str) -> str | None:
    """The path of one of the server's programs."""
    return shutil.which(name, path=SEARCHED)


def installed() -> bool:
    """Whether there is a server, and what makes its data."""
    return all(program(name) for name in ("mariadbd", "mariadb-install-db", "my_print_defaults"))


class MariaDB(DatabaseServer):
    """The server. See DatabaseServer."""

    kind = "mariadb"

    def create(self, name: str) -> Database:
        self._execute(f"CREATE DATABASE `{name}`")

        def connect() -> Any:
            where = {"host": "127.0.0.1", "port": self.port, "user": "root", "database": name}
            return driver(self.kind).connect(**where, connect_timeout=60)

        django: dict[str, Any] = {
            "ENGINE": "django.db.backends.mysql",
            "NAME": name,
            "USER": "root",
            "HOST": "127.0.0.1",
            "PORT": str(self.port),
        }
        if named(self.kind) != "mysqlclient":  # for which PyMySQL stands in
            django["OPTIONS"] = DRIVERS[self.kind]["pymysql"].also
        url = f"{driver(self.kind).scheme}://root@127.0.0.1:{self.port}/{name}"
        return Database(self.kind, django, connect, url)

    def drop(self, name: str) -> None:
        # It would wait for the transactions of others.
        with self._connect() as connection, connection.cursor() as cursor:
            cursor.execute("SELECT id FROM information_schema.processlist WHERE db = %s", (name,))
            for (thread,) in cursor.fetchall():
                try:
                    cursor.execute(f"KILL {thread}")
                except pymysql.err.OperationalError as error:
                    if error.args[0] != ER.NO_SUCH_THREAD:  # it has just gone by itself
                        raise
            cursor.execute(f"DROP DATABASE IF EXISTS `{name}`")

    def _initialise(self) -> None:
        install = program("mariadb-install-db")
        assert install is not None, "MariaDB is not installed"
        base = Path(install).resolve().parents[1]
        first, *others = self._options()  # --no-defaults must come first
        data = [first, f"--basedir={base}", *others]
        self._run([install, *data, "--auth-root-authentication-method=normal", "--skip-test-db"])

    def _command(self) -> list[str]:
        server = program("mariadbd")
        assert server is not None, "MariaDB is not installed"
        return [
            server,
            *self._options(),
            f"--port={self.port}",
            "--bind-address=127.0.0.1",
            f"--socket={self.folder}/socket",
            f"--pid-file={self.folder}/mariadbd.pid",
            "--skip-name-resolve",
            "--character-set-server=utf8mb4",
            "--collation-server=utf8mb4_general_ci",  # as in Debian's configuration
        ]

    def _options(self) -> list[str]:
        options = [
            "--no-defaults",
            f"--datadir={self.folder}/data",
            f"--user={getpass.getuser()}",  # said expressly, it is root too
            "--innodb-log-file-size=32M",
        ]
        return options if self._fsync else [*options, "--innodb-flush-method=nosync"]

    def _accepts(self) -> bool:
        try:
            self._connect().close()
        except pymysql.err.OperationalError:
            return False
        return True

    def _connect(self) -> Any:
        own = DRIVERS[self.kind]["pymysql"]
        return own.connect(host="127.0.0.1", port=self.port, user="root", connect_timeout=60)

    def _execute(self, statement: str) -> None:
        with self._connect() as connection, connection.cursor() as cursor:
            cursor.execute(statement)
