"""Parses the URLs of brokers and management APIs, and masks their passwords."""

import re
from collections.abc import Sequence
from typing import Final, Protocol

from msgspec import Struct

from postroom.errors import SettingsError, did_you_mean

_KEYWORD: Final = (
    r"(?i)(?:pass(?:word|wd|phrase)?|pwd|secret|token|api_?key|_key)(?:\s*=|%3D|[\"']\s*:|:\s)"
    r"|--pass(?:word)?\s"
)
"""Matches what precedes a password outside a URL's login: in options, libpq's keywords, ADO.NET, JSON or a flag."""

_SCHEMES_WITH_USERS: Final = ("amqp", "postgres", "sqlite", "memory")
"""In these URLs a login without a colon is a user. Elsewhere it may be a token."""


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
    login, _, place = rest.rpartition("@")
    user, _, password = login.partition(":")
    place, _, query = place.partition("?")
    hosts, _, path = place.partition("/")
    if not is_utf8(url):
        raise SettingsError(f"the URL {masked(url)!a} holds bytes that are not UTF-8: write them with percent signs")
    if any(mark in user for mark in "/?#") or "#" in place + query:
        raise SettingsError(
            f"the URL {masked(url)!r} has an @ or a # after its host: write %40 for @ and %23 for # there"
        )
    # The server's errors would quote a password that is taken for a part of a name.
    names = (login if re.match(r"\d+[/;]", password) else user) + place
    if re.search(r"(?i)(?:password|pwd)\s*=", names) or re.search(r"(?i)[;,?\s](?:password|pwd)\s*=", query):
        raise SettingsError(f"the URL {masked(url)!r} has misplaced options: write ?name=value&name=value")
    return UrlParts(scheme, _percent_decode(user), _percent_decode(password), hosts, path, query)


def _percent_decode(text: str) -> str:
    from urllib.parse import unquote  # SQLite does not need it

    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:  # as in 100%beef, whose percent sign is not an escape
        return text


def unknown_option(url: str, name: str, known: Sequence[str], advice: str = "") -> SettingsError:
    """Returns the error for an option that the broker does not take. ``advice`` says what to write instead."""
    shown = masked(url)
    if not re.search(rf"[?&]{re.escape(name)}(?:[=&]|$)", shown):  # it may be a part of the password
        hint = f": {advice}" if advice else did_you_mean(name, known)
        return SettingsError(f"the URL {shown!r} has an unknown option (in a password, write %26 for &){hint}")
    hint = f": {advice}" if advice else did_you_mean(name, known, otherwise=": remove it")
    return SettingsError(f"the URL {shown!r} has the unknown option {name!r}{hint}")


def without_login(url: str) -> str:
    """Returns the URL without its user and password, to compare where two URLs lead."""
    scheme, _, rest = url.partition("://")
    return f"{scheme}://{rest.rpartition('@')[2]}"


def masked(text: str) -> str:
    """Replaces the passwords in any text by ``***``, for logs and screens.

    A password may contain any character, so its end cannot be told. This errs on hiding too much: everything from
    the login's first colon to the last ``@``, and all that follows ``password=`` or a similar keyword, a port that
    is not a number, or a scheme without ``//``."""
    start, end = _login_span(text)
    cuts = [found.end() for found in re.finditer(_KEYWORD, text)]
    if slashless := re.search(r"(?i)(?:amqp|postgres|postgresql|http|smtp)s?:", text.partition("://")[0]):
        cuts.append(slashless.end())
    if end or "://" in text:
        cuts += _find_invalid_ports(text, end + 1 if end else text.index("://") + 3)
    if not cuts:
        return f"{text[:start]}***{text[end:]}" if start < end else text
    cut = min(cuts)
    namespace = re.search(r"&namespace=[\w-]+\Z", text[cut:])  # it stays, because it distinguishes brokers
    shown = text[:cut]
    if start < min(end, cut):
        shown = f"{text[:start]}***{text[end:cut]}" if end < cut else text[:start]
    return f"{shown}***{namespace[0] if namespace else ''}"


def masked_url(value: str) -> str:
    """Returns a URL with its passwords masked, or ``***`` for any other value, which may be a password."""
    return masked(value) if re.match(r"(?:jdbc:)?[A-Za-z][\w+.-]*://|(?:amqp|postgres|http)\w*:", value) else "***"


def _login_span(text: str) -> tuple[int, int]:
    """Returns where the secret part of a login starts, and the index of the last ``@``, or 0 if there is none."""
    end = max(text.rfind("@"), 0)
    start = 0
    # Prose may precede the URL, but a login without a scheme may not: its password could contain "://".
    if url := re.match(r"(?:[^:]|:\s|(?<=jdbc):)*?://", text[:end]):
        start = url.end()
    if separator := re.search("[:;]" if url else ":", text[start:end]):  # a semicolon is a mistyped colon
        return start + separator.end(), end
    if url and "/" not in text[start:end] and not any(scheme in url[0] for scheme in _SCHEMES_WITH_USERS):
        return start, end
    return end, end


def _find_invalid_ports(text: str, start: int) -> list[int]:
    """Returns where ports start that are not numbers. Such a port is probably a password without its ``@host``."""
    wrong = []
    for host in re.split(r"/|\?[A-Za-z_]+=", text[start:])[0].split(","):
        address = host.find("]") + 1 if host.startswith("[") else 0  # the length of an IPv6 address
        name, colon, port = host[address:].partition(":")
        if colon and not (port.isascii() and port.isdigit() and len(port) <= 5):
            wrong.append(start + address + len(name) + 1)
        start += len(host) + 1
    return wrong


def in_namespace(url: str, namespace: str) -> str:
    """Returns a broker's URL with the namespace added, unless it has one: to the file's name on SQLite, and elsewhere
    as an option. A ``memory://`` URL is unchanged."""
    scheme, _, rest = url.partition("://")
    if not namespace or scheme == "memory":
        return url
    if scheme != "sqlite":
        _, _, query = rest.rpartition("@")[2].partition("?")
        if "namespace=" in query:
            return url
        return f"{url}{'&' if query else '?'}namespace={namespace}"
    before, dot, suffix = url.rpartition(".") if "." in url.rpartition("/")[2] else (url, "", "")
    if before.endswith(f".{namespace}"):
        return url
    added = f"{before}.{namespace}{dot}{suffix}"
    if suffix == namespace and suffix not in ("db", "sqlite", "sqlite3"):
        from pathlib import Path

        # A name without an extension ends in its namespace. Releases up to 0.3 added it again, and a file that
        # they have created stays in use.
        return added if Path(added.removeprefix("sqlite:///")).exists() else url
    return added


def namespace_of(url: str) -> str:
    """Returns the namespace in the URL of a server, or an empty string. Raises SettingsError."""
    from urllib.parse import parse_qsl

    return validate_namespace(dict(parse_qsl(split(url).query)).get("namespace", ""), "the broker URL")


def validate_namespace(namespace: object, source: str) -> str:
    """Returns the namespace, which may be empty. Raises SettingsError, naming its ``source``, unless it is a string
    of up to 40 letters, digits, hyphens and underscores."""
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


def is_utf8(text: str) -> bool:
    """Returns whether the string is valid UTF-8. Arguments and environment variables may contain other bytes."""
    return text.encode(errors="ignore").decode() == text
