"""Parses the broker's URL into a server, a login and a schema."""

import re
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import parse_qsl

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import Conninfo

from postroom.errors import SettingsError, did_you_mean
from postroom.url import masked, namespace_of, split

from .connection import Server
from .login import Login
from .schema import schema_of

_DEFAULTS: Final = {
    "fallback_application_name": "postroom",
    "client_encoding": "UTF8",  # also if the database has another one
    "connect_timeout": "10",  # seconds for each host
    # A server that vanished silently is noticed within half a minute.
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "keepalives_count": "3",
    "tcp_user_timeout": "25000",
}

_RENAMED: Final = {"ssl": "sslmode", "database": "dbname"}
"""libpq's names for options of asyncpg and pg8000."""

_IGNORED: Final = (
    "async_fallback",
    "command_timeout",
    "max_cacheable_statement_size",
    "max_cached_statement_lifetime",
    "prepare_threshold",
    "prepared_statement_cache_size",
    "statement_cache_size",
    "tcp_keepalive",
    "timeout",
)
"""The options in an application's URL that only tune its own driver."""

_HOST_AND_PORT: Final = re.compile(r"([\w.-]+)(?::(\d+))?")

_ROLE: Final = re.compile(r"(?:^|(?<!\\)\s)(?:-c\s*|--)role=((?:\\.|[^\s\\])+)")
"""A role in libpq's ``options``, where a backslash escapes the next character."""


def server(url: str, secrets: str | None = None, current_url: Callable[[], str] | None = None) -> Server:
    """Parses a URL such as ``postgresql://user@host1,host2:5433/database``. Raises SettingsError.

    Missing parts come from the same sources as for ``psql``: environment variables such as ``PGHOST``, ``~/.pgpass``,
    or a service file. ``?sslmode=`` and all other libpq options may follow
    (https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-PARAMKEYWORDS), and ``?namespace=`` for the
    setting of that name. The options of SQLAlchemy's URLs are translated. Of several hosts, the primary is used. For
    ``secrets`` and ``current_url``, see ``Login``."""
    parts = split(url)
    if parts.scheme not in ("postgresql", "postgres"):
        raise SettingsError("the broker URL must begin with postgresql://, with both slashes")
    options = _for_libpq(parse_qsl(parts.query, keep_blank_values=True))
    known = ["namespace", *(option.keyword.decode() for option in Conninfo.get_defaults())]
    for name in options:
        if name not in known:
            # Not quoted: without an @ it may be part of a password.
            raise SettingsError(f"the broker URL has an unknown option after its ?{did_you_mean(name, known)}")
    given: dict[str, Any]
    try:
        given = conninfo_to_dict(f"postgresql://{parts.hosts}/{parts.path}")
    except ProgrammingError:
        given = {"port": "?"}
    if not all(port == "" or port.isdecimal() for port in str(given.get("port", "")).split(",")):
        raise SettingsError(
            f"the broker URL {masked(url)!r} names no host: write postgresql://user@host:5432/database"
        )
    given |= {"user": parts.user or None, "password": parts.password or None}
    given |= {name: value for name, value in options.items() if name != "namespace"}
    if "," in str(given.get("host", "")):
        given.setdefault("target_session_attrs", "primary")
    role = _take_role(given)
    return Server(
        conninfo=make_conninfo(**(_DEFAULTS | given)),
        schema=schema_of(namespace_of(url)),
        shown=masked(url),
        login=Login(url, secrets, current_url),
        role=role,
    )


def _for_libpq(given: list[tuple[str, str]]) -> dict[str, str]:
    """Translates the options that a URL has for SQLAlchemy and its drivers."""
    options = {_RENAMED.get(name, name): value for name, value in given if name not in _IGNORED}
    if "sslmode" in options:
        mode = options["sslmode"]
        options["sslmode"] = {"true": "require", "false": "disable"}.get(mode.lower(), mode.replace("_", "-"))
    if "unix_sock" in options:  # pg8000 takes the socket's file, and libpq its folder
        options["host"], _, options["port"] = options.pop("unix_sock").partition("/.s.PGSQL.")
    # SQLAlchemy writes several servers as ?host=db1:5432&host=db2:5433.
    servers = [_HOST_AND_PORT.fullmatch(value) for name, value in given if name == "host"]
    found = [each for each in servers if each is not None]
    if len(found) == len(servers) and (len(found) > 1 or any(each[2] for each in found)):
        options["host"] = ",".join(each[1] for each in found)
        if any(each[2] for each in found):
            options["port"] = ",".join(each[2] or "" for each in found)
    return options


def _take_role(parameters: dict[str, Any]) -> str | None:
    """Removes ``-c role=NAME`` from the parameter ``options``, and returns the name. PgBouncer refuses a client that
    sends ``options``, so each connection sets the role itself."""
    roles = _ROLE.findall(parameters.get("options", ""))
    if not roles:
        return None
    parameters["options"] = _ROLE.sub("", parameters["options"]).lstrip() or None
    return re.sub(r"\\(.)", r"\1", roles[-1])
