"""A private MariaDB server in a temporary folder, for tests and benchmarks.

    with MariaDB() as server:
        database = server.create("shop")
        database.connect()      # with the driver that drivers.py selects
        server.kill()           # SIGKILL; committed data survives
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
from testbed.drivers import DRIVERS, driver, driver_name

SEARCH_PATH = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin"])


def program(name: str) -> str | None:
    """Returns the path of a MariaDB program, or None if it is not installed."""
    return shutil.which(name, path=SEARCH_PATH)


def installed() -> bool:
    """Returns whether the server and its setup programs are installed."""
    return all(program(name) for name in ("mariadbd", "mariadb-install-db", "my_print_defaults"))


class MariaDB(DatabaseServer):
    """A private MariaDB server, whose user ``root`` needs no password."""

    kind = "mariadb"

    def create(self, name: str) -> Database:
        self._execute(f"CREATE DATABASE `{name}`")

        def connect() -> Any:
            parameters = {"host": "127.0.0.1", "port": self.port, "user": "root", "database": name}
            return driver(self.kind).connect(**parameters, connect_timeout=60)

        django: dict[str, Any] = {
            "ENGINE": "django.db.backends.mysql",
            "NAME": name,
            "USER": "root",
            "HOST": "127.0.0.1",
            "PORT": str(self.port),
        }
        if driver_name(self.kind) != "mysqlclient":  # Django then uses PyMySQL.
            django["OPTIONS"] = DRIVERS[self.kind]["pymysql"].options
        url = f"{driver(self.kind).scheme}://root@127.0.0.1:{self.port}/{name}"
        return Database(self.kind, django, connect, url)

    def drop(self, name: str) -> None:
        # Close the other connections first, because DROP DATABASE waits for their transactions.
        with self._connect() as connection, connection.cursor() as cursor:
            cursor.execute("SELECT id FROM information_schema.processlist WHERE db = %s", (name,))
            for (thread,) in cursor.fetchall():
                try:
                    cursor.execute(f"KILL {thread}")
                except pymysql.err.OperationalError as error:
                    if error.args[0] != ER.NO_SUCH_THREAD:  # The connection may have just closed.
                        raise
            cursor.execute(f"DROP DATABASE IF EXISTS `{name}`")

    def _initialise(self) -> None:
        installer = program("mariadb-install-db")
        assert installer is not None, "MariaDB is not installed"
        base = Path(installer).resolve().parents[1]
        no_defaults, *other_options = self._options()  # --no-defaults must come first
        options = [no_defaults, f"--basedir={base}", *other_options]
        self._run([installer, *options, "--auth-root-authentication-method=normal", "--skip-test-db"])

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
            f"--user={getpass.getuser()}",  # MariaDB runs as root only if this option says so.
            "--innodb-log-file-size=32M",
        ]
        return options if self._fsync else [*options, "--innodb-flush-method=nosync"]

    def _is_ready(self) -> bool:
        try:
            self._connect().close()
        except pymysql.err.OperationalError:
            return False
        return True

    def _connect(self) -> Any:
        admin_driver = DRIVERS[self.kind]["pymysql"]
        return admin_driver.connect(host="127.0.0.1", port=self.port, user="root", connect_timeout=60)

    def _execute(self, statement: str) -> None:
        with self._connect() as connection, connection.cursor() as cursor:
            cursor.execute(statement)
