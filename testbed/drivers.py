"""The database drivers of the tests: the usual ones, or those that POSTROOM_TEST_DRIVERS names, separated by
commas."""

import importlib
import os
from typing import Any

from msgspec import Struct


class Driver(Struct, frozen=True):
    """``module`` is the DB-API's, ``scheme`` SQLAlchemy's; ``also`` is what its ``connect`` is told besides."""

    module: str
    scheme: str
    also: dict[str, Any] = {}

    def connect(self, **where: Any) -> Any:
        """A new connection."""
        return importlib.import_module(self.module).connect(**where, **self.also)


# Of each kind of server, the usual one first.
DRIVERS = {
    "postgres": {
        "psycopg": Driver("psycopg", "postgresql+psycopg"),
        "psycopg2": Driver("psycopg2", "postgresql+psycopg2"),
    },
    "mariadb": {
        # With TLS PyMySQL reads all certificates for each connection, 20 ms.
        "pymysql": Driver("pymysql", "mysql+pymysql", {"charset": "utf8mb4", "ssl_disabled": True}),
        "mysqlclient": Driver("MySQLdb", "mysql+mysqldb", {"charset": "utf8mb4"}),
        "mariadb": Driver("mariadb", "mariadb+mariadbconnector"),
    },
}


def named(kind: str) -> str:
    """The name of the driver for servers of this kind."""
    chosen = os.environ.get("POSTROOM_TEST_DRIVERS", "").split(",")
    unknown = set(filter(None, chosen)).difference(*DRIVERS.values())
    assert not unknown, f"POSTROOM_TEST_DRIVERS: no driver is called {', '.join(unknown)}"
    return next((name for name in DRIVERS[kind] if name in chosen), next(iter(DRIVERS[kind])))


def driver(kind: str) -> Driver:
    """The driver for servers of this kind."""
    return DRIVERS[kind][named(kind)]
