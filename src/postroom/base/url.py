"""Parses the URLs of brokers and management APIs, and masks their passwords."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol
lazy import ipaddress
lazy from urllib.parse import parse_qsl, unquote

from msgspec import Struct

from postroom.errors import SettingsError, did_you_mean

_KEYWORD: Final = (
    r"(?i)(?:pass(?:word|wd|phrase)?|pwd|secret|token|api_?key|_key)(?:\s*=|%3D|[\"']\s*:|:\s)"
    r"|--pass(?:word)?\s"
)
"""Matches what precedes a password outside a URL's login: in options, libpq's keywords, ADO.NET, JSON or a flag."""

_SCHEMES_WITH_USERS: Final = ("amqp", "postgres", "sqlite", "memory")
"""In these URLs a login without a colon is a user. Elsewhere it may be a token."""

MAX_NAMESPACE_LENGTH: Final = 40
MAX_PORT_DIGITS: Final = 5


class SQLAlchemyURL(Protocol):
    def render_as_string(self, hide_password: bool = ...) -> str: ...


class PydanticURL(Protocol):
    def unicode_string(self) -> str: ...


class UrlParts(Struct, frozen=True):
    """The parts of a URL. Only ``user`` and ``password`` are percent-decoded."""

    scheme: str
    user: str
    password: str
    hosts: str
    path: str
    query: str

    def __repr__(self) -> str:
        return f"Parts({self.scheme}://{self.hosts})"


def split(url: str) -> UrlParts:
    """Takes ``scheme://user:password@hosts/path?query`` apart.

    The login ends at the last ``@`` of the URL, so a password may hold any character. Only a percent sign before two
    hexadecimal digits has a meaning there: ``%25`` is ``%``. Raises SettingsError, which never quotes the password.
    """
    scheme, _, rest = url.partition("://")
    login, _, location = rest.rpartition("@")
    user, _, password = login.partition(":")
    location, _, query = location.partition("?")
    hosts, _, path = location.partition("/")
    if not is_utf8(url):
        raise SettingsError(f"the URL {masked(url)!a} holds bytes that are not UTF-8: write them with percent signs")
    if any(mark in user for mark in "/?#") or "#" in location + query:
        raise SettingsError(
            f"the URL {masked(url)!r} has an @ or a # after its host: write %40 for @ and %23 for # there"
        )
    # The server's errors would quote a password that is taken for a part of a name.
    names = user + location
    if re.match(r"\d+[/;]", password):  # The supposed login is probably a host with its port and options.
        names = login + location
    if re.search(r"(?i)(?:password|pwd)\s*=", names) or re.search(r"(?i)[;,?\s](?:password|pwd)\s*=", query):
        raise SettingsError(f"the URL {masked(url)!r} has misplaced options: write ?name=value&name=value")
    return UrlParts(scheme, _percent_decode(user), _percent_decode(password), hosts, path, query)


def _percent_decode(text: str) -> str:
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:  # as in 100%beef, whose percent sign is not an escape
        return text


def unknown_option(url: str, name: str, valid_names: Sequence[str], advice: str = "") -> SettingsError:
    """Returns the error for an option that the broker does not take. ``advice`` says what to write instead."""
    safe_url = masked(url)
    if not re.search(rf"[?&]{re.escape(name)}(?:[=&]|$)", safe_url):  # it may be a part of the password
        hint = f": {advice}" if advice else did_you_mean(name, valid_names)
        return SettingsError(f"the URL {safe_url!r} has an unknown option (in a password, write %26 for &){hint}")
    hint = f": {advice}" if advice else did_you_mean(name, valid_names, otherwise=": remove it")
    return SettingsError(f"the URL {safe_url!r} has the unknown option {name!r}{hint}")


def without_login(url: str) -> str:
    """Returns the URL without its user and password, to compare where two URLs lead."""
    scheme, _, rest = url.partition("://")
    return f"{scheme}://{rest.rpartition('@')[2]}"


def masked(text: str) -> str:
    """Replaces the passwords in any text by ``***``, for logs and screens.

    A password may contain any character, so its end cannot be told. This errs on hiding too much: everything from
    the login's first colon to the last ``@``, and all that follows ``password=`` or a similar keyword, a port that
    is not a number, or a scheme without ``//``."""
    login_start, login_end = _login_span(text)
    tail_start = _find_secret_tail(text, login_end)
    if tail_start is None:
        if login_start < login_end:
            return f"{text[:login_start]}***{text[login_end:]}"
        return text

    if login_start >= min(login_end, tail_start):  # No login precedes the tail.
        head = text[:tail_start]
    elif login_end < tail_start:
        head = f"{text[:login_start]}***{text[login_end:tail_start]}"
    else:  # The tail begins within the login.
        head = text[:login_start]
    # The namespace stays, because it distinguishes brokers.
    if namespace := re.search(r"&namespace=[\w-]+\Z", text[tail_start:]):
        return f"{head}***{namespace[0]}"
    return f"{head}***"


def masked_url(value: str) -> str:
    """Returns a URL with its passwords masked, or ``***`` for any other value, which may be a password."""
    if re.match(r"(?:jdbc:)?[A-Za-z][\w+.-]*://|(?:amqp|postgres|http)\w*:", value):
        return masked(value)
    return "***"


def _find_secret_tail(text: str, login_end: int) -> int | None:
    """Returns the index from which the whole rest of the text may be a password, or None."""
    starts = [match.end() for match in re.finditer(_KEYWORD, text)]
    prefix, separator, _ = text.partition("://")
    if incomplete_scheme := re.search(r"(?i)(?:amqp|postgres|postgresql|http|smtp)s?:", prefix):
        starts.append(incomplete_scheme.end())
    if login_end:
        starts += _find_invalid_ports(text, login_end + 1)
    elif separator:
        starts += _find_invalid_ports(text, len(prefix + separator))
    return min(starts, default=None)


def _login_span(text: str) -> tuple[int, int]:
    """Returns where the secret part of a login starts, and the index of the last ``@``, or 0 if there is none."""
    end = max(text.rfind("@"), 0)
    start = 0
    # Prose may precede the URL, but a login without a scheme may not: its password could contain "://".
    if prefix := re.match(r"(?:[^:]|:\s|(?<=jdbc):)*?://", text[:end]):
        start = prefix.end()
    separator_pattern = "[:;]" if prefix else ":"  # In a URL, a semicolon is a mistyped colon.
    if separator := re.search(separator_pattern, text[start:end]):
        return start + separator.end(), end
    if prefix and "/" not in text[start:end] and not any(scheme in prefix[0] for scheme in _SCHEMES_WITH_USERS):
        return start, end
    return end, end


def _find_invalid_ports(text: str, start: int) -> list[int]:
    """Returns where ports start that are not numbers. Such a port is probably a password without its ``@host``."""
    positions = []
    hosts = re.split(r"/|\?[A-Za-z_]+=", text[start:])[0]
    for host in hosts.split(","):
        ipv6_length = 0
        if host.startswith("["):
            ipv6_length = host.find("]") + 1
        name, colon, port = host[ipv6_length:].partition(":")
        is_valid = port.isascii() and port.isdigit() and len(port) <= MAX_PORT_DIGITS
        if colon and not is_valid:
            positions.append(start + ipv6_length + len(name) + 1)
        start += len(host) + 1
    return positions


def in_namespace(url: str, namespace: str) -> str:
    """Returns a broker's URL with the namespace added, unless it has one: to the file's name on SQLite, and elsewhere
    as an option. A ``memory://`` URL is unchanged."""
    scheme, _, rest = url.partition("://")
    if not namespace or scheme == "memory":
        return url
    if scheme == "sqlite":
        return _add_namespace_to_file(url, namespace)
    _, _, location = rest.rpartition("@")
    _, _, query = location.partition("?")
    if "namespace=" in query:
        return url
    separator = "&" if query else "?"
    return f"{url}{separator}namespace={namespace}"


def _add_namespace_to_file(url: str, namespace: str) -> str:
    _, _, file_name = url.rpartition("/")
    if "." not in file_name:
        return f"{url}.{namespace}"
    stem, _, suffix = url.rpartition(".")
    if stem.endswith(f".{namespace}"):
        return url
    new_url = f"{stem}.{namespace}.{suffix}"
    # A name without an extension ends in its namespace. Releases up to 0.3 added it again, and a file that they have
    # created stays in use.
    ends_in_namespace = suffix == namespace and suffix not in ("db", "sqlite", "sqlite3")
    if ends_in_namespace and not Path(new_url.removeprefix("sqlite:///")).exists():
        return url
    return new_url


def namespace_of(url: str) -> str:
    """Returns the namespace in the URL of a server, or an empty string. Raises SettingsError."""
    options = dict(parse_qsl(split(url).query))
    return validate_namespace(options.get("namespace", ""), "the broker URL")


def validate_namespace(namespace: object, source: str) -> str:
    """Returns the namespace, which may be empty. Raises SettingsError, naming its ``source``, unless it is a string
    of up to 40 letters, digits, hyphens and underscores."""
    if isinstance(namespace, str) and len(namespace) <= MAX_NAMESPACE_LENGTH and namespace.isascii():
        letters = namespace.replace("-", "").replace("_", "")
        if not namespace or letters.isalnum():
            return namespace
    raise SettingsError(
        f"namespace from {source} is {namespace!r}: give up to {MAX_NAMESPACE_LENGTH} letters, digits, - and _"
    )


def is_loopback(host: str) -> bool:
    """Returns whether the host is ``localhost`` or a loopback address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_utf8(text: str) -> bool:
    """Returns whether the string is valid UTF-8. Arguments and environment variables may contain other bytes."""
    return text.encode(errors="ignore").decode() == text
