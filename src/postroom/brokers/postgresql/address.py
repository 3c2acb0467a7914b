"""Parses the broker's URL into a server, a login and a schema."""

import re
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import parse_qsl

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import Conninfo

from postroom.base.url import masked, namespace_of, split, unknown_option
from postroom.errors import SettingsError

from .connection import Server
from .login import Credentials
from .namespace import schema_of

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

_RENAMED: Final = {
    "applicationname": "application_name",
    "channelbinding": "channel_binding",
    "connecttimeout": "connect_timeout",
    "database": "dbname",
    "requiressl": "ssl",
}
"""The names that are used here for options of asyncpg, pg8000 and JDBC, in lower case."""

_IGNORED: Final = (
    # SQLAlchemy's drivers
    "async_fallback",
    "command_timeout",
    "max_cacheable_statement_size",
    "max_cached_statement_lifetime",
    "prepare_threshold",
    "prepared_statement_cache_size",
    "statement_cache_size",
    "tcp_keepalive",
    "timeout",
    # Prisma and node-postgres
    "connection_limit",
    "max_connection_lifetime",
    "max_idle_connection_lifetime",
    "pgbouncer",
    "pool_timeout",
    "socket_timeout",
    "uselibpqcompat",
    # Supabase
    "pool_mode",
    "supa",
    "workaround",
    # JDBC
    "logintimeout",
    "preparethreshold",
    "rewritebatchedinserts",
    "sockettimeout",
    "stringtype",
    "tcpkeepalive",
    # dj-database-url and django-environ
    "atomic_requests",
    "conn_health_checks",
    "conn_max_age",
)
"""The options in an application's URL that only tune its own driver or pool."""

_SCHEMA_OPTIONS: Final = ("schema", "currentschema", "search_path")

_VERIFY: Final = "to verify the server, write sslmode=verify-full&sslrootcert=/path/of/ca.pem"
_ADVICE: Final = {
    "sslaccept": _VERIFY,
    "sslfactory": f"{_VERIFY}, or only to encrypt, sslmode=require",
    "sslidentity": "convert the file to PEM, and write sslcert=/path/of/cert.pem&sslkey=/path/of/key.pem",
    "targetservertype": "remove it, because Postroom always uses the primary",
    **dict.fromkeys(
        _SCHEMA_OPTIONS,
        "Postroom's tables have a schema of their own, which all projects in the database would share. Write "
        "namespace=NAME to give this project its own queues, or remove the option",
    ),
}

_TLS_MODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
"""The values of ``sslmode``, from the weakest to the strictest."""

_OTHER_TLS_MODES: Final = dict.fromkeys(("true", "1", "on", "yes", "no-verify"), "require") | dict.fromkeys(
    ("false", "0", "off", "no"), "disable"
)

_HOST_AND_PORT: Final = re.compile(r"([\w.-]+)(?::(\d+))?")

_ROLE: Final = re.compile(r"(?:^|(?<!\\)\s)(?:-c\s*|--)role=((?:\\.|[^\s\\])+)")
"""A role in libpq's ``options``, where a backslash escapes the next character."""


def server(url: str, secrets: str | None = None, current_url: Callable[[], str] | None = None) -> Server:
    """Parses a URL such as ``postgresql://user@host1,host2:5433/database``. Raises SettingsError.

    Missing parts come from the same sources as for ``psql``: environment variables such as ``PGHOST``, ``~/.pgpass``,
    or a service file. ``?sslmode=`` and all other libpq options may follow
    (https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-PARAMKEYWORDS), and ``?namespace=`` for the
    setting of that name. The options of other drivers are translated. Of several hosts, the primary is used. For
    ``secrets`` and ``current_url``, see ``Credentials``."""
    parts = split(url)
    if parts.scheme not in ("postgresql", "postgres"):
        raise SettingsError("the broker URL must begin with postgresql://, with both slashes")
    options = _for_libpq(url, parse_qsl(parts.query, keep_blank_values=True))
    known_options = ["namespace", *(option.keyword.decode() for option in Conninfo.get_defaults())]
    for name in options:
        if name not in known_options:
            pairs = parse_qsl(parts.query, keep_blank_values=True)
            written = next(spelling for spelling, _ in pairs if spelling.lower() == name)
            raise unknown_option(url, written, known_options, _ADVICE.get(name, ""))
    if not secrets and options.get("password", parts.password) == "[YOUR-PASSWORD]":
        raise SettingsError(f"the URL {masked(url)!r} still has the placeholder [YOUR-PASSWORD]: replace it")
    parameters: dict[str, Any]
    try:
        parameters = conninfo_to_dict(f"postgresql://{parts.hosts}/{parts.path}")
    except ProgrammingError:
        parameters = {"port": "?"}  # The next check refuses this.
    if not all(port == "" or port.isdecimal() for port in str(parameters.get("port", "")).split(",")):
        raise SettingsError(f"the URL {masked(url)!r} names no host: write postgresql://user@host:5432/database")
    parameters |= {"user": parts.user or None, "password": parts.password or None}
    parameters |= {name: value for name, value in options.items() if name != "namespace"}
    if "," in str(parameters.get("host", "")):
        parameters.setdefault("target_session_attrs", "primary")
    role = _take_role(parameters)
    return Server(
        conninfo=make_conninfo(**(_DEFAULTS | parameters)),
        schema=schema_of(namespace_of(url)),
        shown=masked(url),
        login=Credentials(url, secrets, current_url),
        role=role,
    )


def _for_libpq(url: str, url_options: list[tuple[str, str]]) -> dict[str, str]:
    """Returns ``url_options`` as libpq parameters. Translates those of other drivers, and drops those
    that only tune such a driver. Raises SettingsError for an unknown TLS mode."""
    options = {_RENAMED.get(name.lower(), name.lower()): value for name, value in url_options}
    for name, value in list(options.items()):
        is_harmless = (name in _SCHEMA_OPTIONS and (value == "public" or "namespace" in options)) or (
            (name, value) == ("sslaccept", "accept_invalid_certs")
        )
        if name in _IGNORED or is_harmless:
            del options[name]
    if modes := [_tls_mode(url, name, options.pop(name)) for name in ("ssl", "sslmode") if name in options]:
        options["sslmode"] = max(modes, key=_TLS_MODES.index)
    if "unix_sock" in options:  # pg8000 takes the socket's file, and libpq its folder
        options["host"], _, options["port"] = options.pop("unix_sock").partition("/.s.PGSQL.")
    # SQLAlchemy writes several servers as ?host=db1:5432&host=db2:5433.
    matches = [_HOST_AND_PORT.fullmatch(value) for name, value in url_options if name == "host"]
    addresses = [match.groups() for match in matches if match is not None]
    has_ports = any(port for _, port in addresses)
    if len(addresses) == len(matches) and (len(addresses) > 1 or has_ports):
        options["host"] = ",".join(host for host, _ in addresses)
        if has_ports:
            options["port"] = ",".join(port or "" for _, port in addresses)
    return options


def _tls_mode(url: str, name: str, value: str) -> str:
    mode = value.lower().replace("_", "-") or ("true" if name == "ssl" else "")
    mode = _OTHER_TLS_MODES.get(mode, mode)
    if mode not in _TLS_MODES:
        raise SettingsError(
            f"the option {name!r} in the URL {masked(url)!r} has an unknown value: give sslmode one of "
            f"{', '.join(_TLS_MODES)}"
        )
    return mode


def _take_role(parameters: dict[str, Any]) -> str | None:
    """Removes ``-c role=NAME`` from the parameter ``options``, and returns the name. PgBouncer refuses a client that
    sends ``options``, so each connection sets the role itself."""
    roles = _ROLE.findall(parameters.get("options", ""))
    if not roles:
        return None
    parameters["options"] = _ROLE.sub("", parameters["options"]).lstrip() or None
    return re.sub(r"\\(.)", r"\1", roles[-1])
