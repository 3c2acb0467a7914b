"""Parses the URLs of brokers and management APIs, and masks their passwords."""

from typing import Protocol

from msgspec import Struct

from .errors import SettingsError


class SQLAlchemyURL(Protocol):
    def render_as_string(self, hide_password: bool = ...) -> str: ...


class PydanticURL(Protocol):
    def unicode_string(self) -> str: ...


class Parts(Struct, frozen=True):
    """The parts of a URL. Only ``user`` and ``password`` are percent-decoded."""

    scheme: str
    user: str
    password: str
    hosts: str
    path: str
    query: str

    def __repr__(self) -> str:
        return f"Parts({self.scheme}://{self.hosts})"


def split(url: str) -> Parts:
    """Takes ``scheme://user:password@hosts/path?query`` apart.

    The login ends at the last ``@`` of the URL, so a password may hold any character. Only a percent sign before two
    hexadecimal digits has a meaning there: ``%25`` is ``%``. Raises SettingsError, which never quotes the password.
    """
    from urllib.parse import unquote  # SQLite does not need it

    scheme, _, rest = url.partition("://")
    login, _, place = rest.rpartition("@")
    user, _, password = login.partition(":")
    place, _, query = place.partition("?")
    hosts, _, path = place.partition("/")
    if not is_text(url):
        raise SettingsError(f"the URL {masked(url)!a} holds bytes that are not UTF-8: write them with percent signs")
    if any(mark in user for mark in "/?#") or "#" in place + query:
        raise SettingsError(
            f"the URL {masked(url)!r} has an @ or a # after its host: write %40 for @ and %23 for # there"
        )
    return Parts(scheme, unquote(user), unquote(password), hosts, path, query)


def without_login(url: str) -> str:
    """Returns the URL without its user and password, to compare where two URLs lead."""
    scheme, _, rest = url.partition("://")
    return f"{scheme}://{rest.rpartition('@')[2]}"


def masked(text: str) -> str:
    """Replaces the password in a URL by ``***``, for logs and screens. It accepts any text, and errs on hiding too
    much: everything from the login's first colon to the last ``@``, a port that is not a number, all of a URL without
    ``//``, and PostgreSQL's option ``password``."""
    before, option, value = text.partition("password=")
    if option and "?" in before:
        _, more, others = value.partition("&")
        text = f"{before}{option}***{more}{others}"
    for scheme in ("amqp:", "amqps:", "postgresql:", "postgres:", "http:", "https:"):
        before, found, rest = text.partition(scheme)
        if found and not rest.startswith("//") and "://" not in before:
            return f"{before}{scheme}***"
    start = text.find("://") + 3 if "://" in text else 0
    login, at, place = text[start:].rpartition("@")
    if at:
        user, colon, _ = login.partition(":")
        return f"{text[:start]}{user}:***@{place}" if colon else text
    for host in place.partition("/")[0].split(",") if start else ():
        address = host.find("]") + 1 if host.startswith("[") else 0  # the length of an IPv6 address
        name, colon, port = host[address:].partition(":")
        if colon and not port.isdigit():
            return f"{text[:start]}{host[:address]}{name}:***"  # probably a login whose @host was forgotten
    return text


def as_text(url: object) -> str:
    """Returns the setting ``broker`` as text, with its password. It may also be a URL of SQLAlchemy or pydantic.
    Raises SettingsError."""
    if hasattr(url, "render_as_string"):
        text = str(url.render_as_string(hide_password=False))
        if text.startswith("sqlite"):
            raise SettingsError(OWN_FILE)
        return text
    if hasattr(url, "unicode_string"):
        return str(url.unicode_string())
    if not isinstance(url, str):
        raise SettingsError(f"the setting broker must be a URL in text, not {type(url).__name__}")
    return url


OWN_FILE = (
    "the broker URL is that of the application's SQLite database, which cannot hold the queues, because its "
    "transactions would lock them: give the broker a file of its own, such as sqlite:///postroom.db"
)


def _without_driver(url: str) -> str:
    """Removes SQLAlchemy's driver from a URL such as ``postgresql+asyncpg://…``. Raises SettingsError."""
    scheme, _, rest = url.partition("://")
    database, plus, _ = scheme.partition("+")
    if plus and database == "sqlite":
        raise SettingsError(OWN_FILE)
    if not plus or ":" in scheme or database not in ("postgresql", "postgres"):
        return url
    if rest.rpartition("@")[0].endswith(":***"):
        raise SettingsError(
            "the broker URL has *** for its password, which str() of SQLAlchemy's URL hides: pass the URL itself, as "
            "in configure(broker=engine.url)"
        )
    return f"{database}://{rest}"


def absolute(url: str, base: str) -> str:
    """Returns the broker's URL without SQLAlchemy's driver, and with a relative SQLite path resolved against
    ``base``. Raises SettingsError."""
    url = _without_driver(url)
    if not url.startswith("sqlite:"):
        return url
    from pathlib import Path

    path = url.removeprefix("sqlite:").removeprefix("//").removeprefix("/")
    if not path or "?" in path or "#" in path:
        raise SettingsError(f"the broker URL {masked(url)!r} names no file; write sqlite:///postroom.db")
    return f"sqlite:///{Path(base, path).resolve()}"


def in_namespace(url: str, namespace: str) -> str:
    """Adds a namespace to a broker's URL, unless it has one: to the file's name on SQLite, and elsewhere as an
    option."""
    scheme, _, rest = url.partition("://")
    if not namespace or scheme == "memory":
        return url
    if scheme != "sqlite":
        _, _, query = rest.rpartition("@")[2].partition("?")
        if "namespace=" in query:
            return url
        return f"{url}{'&' if query else '?'}namespace={namespace}"
    before, dot, suffix = url.rpartition(".") if "." in url.rpartition("/")[2] else (url, "", "")
    return url if before.endswith(f".{namespace}") else f"{before}.{namespace}{dot}{suffix}"


def namespace_of(url: str) -> str:
    """Returns the namespace in the URL of a server, or an empty string. Raises SettingsError."""
    from urllib.parse import parse_qsl

    return checked_namespace(dict(parse_qsl(split(url).query)).get("namespace", ""), "the broker URL")


def checked_namespace(namespace: object, source: str) -> str:
    """Returns the namespace, or raises SettingsError if it is invalid."""
    text = namespace if isinstance(namespace, str) else " "
    if text and not (len(text) <= 40 and text.isascii() and text.replace("-", "").replace("_", "").isalnum()):
        raise SettingsError(f"namespace from {source} is {namespace!r}: give up to 40 letters, digits, - and _")
    return text


def is_loopback(host: str) -> bool:
    """Returns whether the host is ``localhost`` or a loopback address."""
    import ipaddress  # for diagnoses only

    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_text(text: str) -> bool:
    """Returns whether the string is valid UTF-8. Arguments and environment variables may contain other bytes."""
    return text.encode(errors="ignore").decode() == text
