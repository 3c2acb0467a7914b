"""Selects the tests' database drivers. POSTROOM_TEST_DRIVERS, a comma-separated list, overrides the defaults."""

import importlib
import os
from typing import Any

from msgspec import Struct


class Driver(Struct, frozen=True):
    """A DB-API module, its URL scheme in SQLAlchemy, and extra options for its ``connect`` function."""

    module: str
    scheme: str
    options: dict[str, Any] = {}

    def connect(self, **parameters: Any) -> Any:
        """Opens a connection."""
        return importlib.import_module(self.module).connect(**parameters, **self.options)


# The first driver for each kind of server is the default.
DRIVERS = {
    "postgres": {
        "psycopg": Driver("psycopg", "postgresql+psycopg"),
        "psycopg2": Driver("psycopg2", "postgresql+psycopg2"),
    },
    "mariadb": {
        # With TLS, PyMySQL spends 20 ms of each connection on loading certificates.
        "pymysql": Driver("pymysql", "mysql+pymysql", {"charset": "utf8mb4", "ssl_disabled": True}),
        "mysqlclient": Driver("MySQLdb", "mysql+mysqldb", {"charset": "utf8mb4"}),
        "mariadb": Driver("mariadb", "mariadb+mariadbconnector"),
    },
}


def driver_name(kind: str) -> str:
    """Returns the name of the selected driver for this kind of server."""
    requested_names = os.environ.get("POSTROOM_TEST_DRIVERS", "").split(",")
    unknown_names = set(filter(None, requested_names)).difference(*DRIVERS.values())
    assert not unknown_names, f"POSTROOM_TEST_DRIVERS: no driver is called {', '.join(unknown_names)}"
    return next((name for name in DRIVERS[kind] if name in requested_names), next(iter(DRIVERS[kind])))


def driver(kind: str) -> Driver:
    """Returns the selected driver for this kind of server."""
    return DRIVERS[kind][driver_name(kind)]
