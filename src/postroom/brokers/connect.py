"""Creates the broker that a URL names. Each kind of broker is imported only when it is used."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING
lazy from difflib import get_close_matches

from postroom.base.system.windows import IS_WINDOWS, refuse_windows
from postroom.errors import SettingsError, did_you_mean

lazy from .memory import MemoryBroker
lazy from .rabbitmq.address import parse
lazy from .rabbitmq.broker import RabbitMQBroker
lazy from .sqlite.address import path_of
lazy from .sqlite.broker import SQLiteBroker

if TYPE_CHECKING:
    from .base import Broker


SCHEMES = ("sqlite", "postgresql", "amqp", "amqps", "memory")
_PREFIXES = (*SCHEMES, "postgres", "jdbc")
_KINDS = {
    "sqlite": "sqlite",
    "postgresql": "postgresql",
    "postgres": "postgresql",
    "amqp": "rabbitmq",
    "amqps": "rabbitmq",
    "memory": "memory",
}


def connect(
    url: str,
    secrets: str | None = None,
    management: str | None = None,
    current_url: Callable[[], str] | None = None,
    *,
    program: str = "python",
    publish_timeout: float = 5.0,
    has_database: bool = False,
    environment: str | None = None,
) -> Broker:
    """Returns the broker for ``url``, which connects on first use. Raises SettingsError for an invalid URL, and
    Unsupported on Windows, unless the broker is in memory.

    ``secrets`` is the file with the password, and ``management`` the URL of RabbitMQ's management API.
    ``current_url`` is called for newer credentials when PostgreSQL refuses those of ``url``. ``program`` names this
    process to the server. With ``has_database``, errors suggest the application's database as the broker.
    A PostgreSQL database of another ``environment`` is a copy."""
    kind = _kind_of(url, has_database=has_database)
    if kind == "sqlite":
        return SQLiteBroker(url)
    if kind == "rabbitmq":
        return RabbitMQBroker(url, secrets, management, program)
    if kind == "postgresql":
        with _needing_psycopg():
            from .postgresql.broker import PostgreSQLBroker
        return PostgreSQLBroker(url, secrets, current_url, publish_timeout, environment)
    return MemoryBroker(url)


def check_broker_url(url: str, *, has_database: bool = False) -> None:
    """Raises what ``connect`` raises for ``url``, but imports only the broker's parser of URLs."""
    kind = _kind_of(url, has_database=has_database)
    if kind == "sqlite":
        path_of(url)
    elif kind == "rabbitmq":
        parse(url)
    elif kind == "postgresql":
        with _needing_psycopg():
            from .postgresql.address import server
        server(url, None, None)


def may_join_transactions(url: str) -> bool:
    """Returns whether the broker for ``url`` has ``Broker.transactions``, without importing it."""
    return url.startswith("postgres") and not IS_WINDOWS


def _kind_of(url: str, *, has_database: bool) -> str:
    """Returns the name of the package that has the broker for ``url``."""
    scheme, colon, rest = url.partition(":")
    # Anything else is not quoted, because it may be a password.
    if not (colon and re.fullmatch(r"[\w+.-]+", scheme) and (rest.startswith("//") or scheme.startswith(_PREFIXES))):
        raise SettingsError(_explain_invalid_url(url, has_database=has_database))
    if scheme != "memory":
        refuse_windows()
    if scheme in _KINDS:
        return _KINDS[scheme]
    if scheme.partition("+")[0] in ("mysql", "mariadb"):
        raise SettingsError(
            "MariaDB and MySQL cannot be the broker: write amqp://user@host/vhost for RabbitMQ, or "
            "sqlite:///postroom.db if there is one machine"
        )
    known = (*SCHEMES, "database") if has_database else SCHEMES
    raise SettingsError(f"the broker URL starts with {scheme!r}{did_you_mean(scheme, known)}")


@contextmanager
def _needing_psycopg() -> Iterator[None]:
    try:
        yield
    except ImportError as error:
        raise SettingsError(
            f"a broker on PostgreSQL needs psycopg: pip install 'postroom[postgresql]' ({error})"
        ) from error


def _explain_invalid_url(given: str, has_database: bool) -> str:
    urls = "sqlite:///postroom.db, postgresql://user@host/database or amqp://user@host/vhost"
    if re.search(r"(?i)\b(?:host|server|dbname|data source)\s*=|\bpsql\s", given):
        return (
            "the setting broker is not a URL, but a list of keywords or flags: write its values as "
            "postgresql://user:password@host:5432/database?sslmode=…"
        )
    if has_database and get_close_matches(given.lower(), ("database", "postgresql"), cutoff=0.5):
        return (
            'the setting broker is not a URL; did you mean "database"? That is the project\'s own database, if it is '
            f"PostgreSQL. For others write {urls}"
        )
    return f"the setting broker is not a URL: write {urls}"
