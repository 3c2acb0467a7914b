"""Removes what surrounds a setting that was pasted or read from a file, and rewrites the URLs of other programs."""

import re
from typing import Final

from postroom.errors import SettingsError

from .url import masked, masked_url

_INVISIBLE: Final = "\ufeff\u200b\u200c\u200d\u200e\u200f\u2060\u202a\u202c"
"""The byte-order mark, and characters without width that web pages and chat programs add to copied text."""

_QUOTES: Final = ('""', "''", "``", "<>", "\u201c\u201d", "\u2018\u2019", "\u201e\u201c")

_BEFORE_URL: Final = (
    r"(?i)(?:(?:(?:export|set)\s+)?(?!\w*(?:pass|pwd))[\w.-]+(?:\s*=|:\s)|(?:\$\s+)?psql\s)\s*(?=\W?[\w+:]+:/)"
)
"""Matches ``DATABASE_URL=``, YAML's ``DATABASE_URL:`` or ``psql`` before a URL."""

_SCHEMES: Final = {
    "pyamqp": "amqp",
    "librabbitmq": "amqp",
    "pgsql": "postgresql",
    "postgis": "postgresql",
    "psql": "postgresql",
}
"""Postroom's names for the schemes of Celery, dj-database-url and django-environ."""

_DEFAULT_VHOST_PATHS: Final = ("/", "//", "/%2F", "/%2f")

_HOSTS: Final = r"(?:(?:\[[\w:.%]+\]|[\w.%-]*)(?::\d+)?,)*(?:\[[\w:.%]+\]|[\w.%-]*)(?::\d+)?"

_WITH_COMMENT: Final = rf"(?:^\W?sqlite:|@{_HOSTS}/|://{_HOSTS}/(?=[^@]*$))\S*\s+#|://[^/\s]+\s+#\s[^/]*$"
"""Matches a URL with a comment after it, which ``docker run --env-file`` leaves in a value. An address in the
comment would be taken for the host."""

OWN_FILE: Final = (
    "the broker URL is that of the application's SQLite database, which cannot hold the queues, because its "
    "transactions would lock them: give the broker a file of its own, such as sqlite:///postroom.db"
)


def strip_invisible(text: str) -> str:
    """Returns the text without surrounding white space, line ends and invisible characters."""
    while True:
        stripped_text = text.strip().strip(_INVISIBLE)
        if stripped_text == text:
            return text
        text = stripped_text


def strip_quotes(text: str) -> str:
    """Removes surrounding quotes, white space and invisible characters. ``docker run --env-file`` keeps quotes."""
    text = strip_invisible(text)
    while len(text) > 1 and text[0] + text[-1] in _QUOTES:
        text = strip_invisible(text[1:-1])
    return text


def bare_url(text: str) -> str:
    """Returns the URL without quotes, without a leading ``NAME=`` or ``psql``, and with its scheme in lower case."""
    text = strip_quotes(text)
    while "=" in text or ": " in text or "psql" in text:
        prefix = re.match(_BEFORE_URL, text)
        if prefix is None:
            break
        text = strip_quotes(text[prefix.end() :])
    scheme, slashes, rest = text.partition("://")
    if slashes and scheme.replace("+", "").isalnum():
        return f"{scheme.lower()}://{rest}"
    return text


def as_text(url: object, name: str) -> str:
    """Returns ``url``, a string or a URL object of SQLAlchemy or pydantic, as text with its password. Raises
    SettingsError for SQLAlchemy's URL of an SQLite database, and for other types. ``name`` is the setting's name."""
    if hasattr(url, "render_as_string"):
        text = str(url.render_as_string(hide_password=False))
        if text.startswith("sqlite"):
            raise SettingsError(OWN_FILE)
        return text
    if hasattr(url, "unicode_string"):
        return str(url.unicode_string())
    if not isinstance(url, str):
        raise SettingsError(f"the setting {name} must be a URL in text, not {type(url).__name__}")
    return url


def broker_url(text: str, base: str) -> str:
    """Returns the URL of a broker or of the history as Postroom writes it, with a relative SQLite path resolved
    against ``base``. Any other text is returned for the caller to refuse. Raises SettingsError."""
    url = bare_url(text)
    if "#" in url and "password=" not in url and re.search(_WITH_COMMENT, url):
        raise SettingsError("the URL is followed by a comment, which has become part of the setting: remove it")
    if url.startswith("sqlite:"):
        return _resolve_sqlite_url(url, base)
    if re.search(r"\s(?:\w+=)?[\"']?(?:postgres|amqp)\w*://", re.sub(r"[;,]\s+", ";", url)):
        raise SettingsError(f"the URL {masked_url(url)!r} is followed by a second one: give only one")
    return _normalize_server_url(url)


def _normalize_server_url(url: str) -> str:
    """Converts a URL of Celery, SQLAlchemy, JDBC or a Django library to one of PostgreSQL or RabbitMQ."""
    scheme, slashes, rest = url.partition("://")
    is_jdbc = scheme == "jdbc:postgresql"
    if not slashes or not (is_jdbc or scheme.replace("+", "").replace("_", "").isalnum()):
        return url
    scheme = scheme.removeprefix("jdbc:").removeprefix("db+").removeprefix("sqla+")
    database, has_driver, _ = scheme.partition("+")
    if database == "sqlite":
        raise SettingsError(OWN_FILE)
    if database == "prisma":
        raise SettingsError("only Prisma can use a URL of Prisma Accelerate: give the direct one, postgres://…")
    scheme = database if database in ("postgresql", "postgres") else _SCHEMES.get(scheme, scheme)
    if scheme not in ("postgresql", "postgres", "amqp", "amqps"):
        return url
    if has_driver and rest.rpartition("@")[0].endswith(":***"):
        raise SettingsError(
            "the broker URL has *** for its password, which str() of SQLAlchemy's URL hides: pass the URL itself, as "
            "in configure(broker=engine.url)"
        )
    rest = _with_escaped_options(_merge_hosts(scheme, rest))
    if is_jdbc and not re.search(r"(?i)[?&]sslmode=", rest):  # for JDBC, ssl=true also verifies the server
        rest = re.sub(r"(?i)(?<=[?&])ssl(?:=true|=)?(?=&|$)(?!.*@)", "sslmode=verify-full", rest)
    return f"{scheme}://{rest}"


def with_escaped_login(url: str) -> str:
    """Escapes the user and password in the URL of a mail server or a webhook, so that ``urlsplit`` finds them."""
    from urllib.parse import quote, unquote_to_bytes

    scheme, _, rest = url.partition("://")
    if scheme.startswith("smtp"):  # the path is an address, which has an @ of its own
        match = re.fullmatch(rf"(?s)(.*)@({_HOSTS}/[^/]*@.*)", rest)
    elif re.match(rf"{_HOSTS}(?:[/?#]|$)", rest):
        match = None
    else:
        match = re.fullmatch(rf"(?s)(.*?)@({_HOSTS}(?:[/?].*)?)", rest)
    if match is None:
        return url
    login, location = match.groups()
    raw_login = unquote_to_bytes(login.encode(errors="replace"))
    return f"{scheme}://{quote(raw_login, safe=':')}@{location}"


def _resolve_sqlite_url(url: str, base: str) -> str:
    from pathlib import Path

    path, has_options, _ = url.removeprefix("sqlite:").removeprefix("//").removeprefix("/").partition("?")
    if path in (":memory:", "file::memory:"):
        raise SettingsError(
            f"the URL {masked(url)!r} names a database in memory, which processes cannot share: write "
            "sqlite:///postroom.db, or in tests memory://"
        )
    if not path or "#" in path:
        raise SettingsError(f"the URL {masked(url)!r} names no file; write sqlite:///postroom.db")
    if has_options:
        raise SettingsError(
            f"the URL {masked(url)!r} has options, and SQLite takes none: remove the ? and everything after it"
        )
    file = Path(base, path).resolve()
    if path.endswith(("'", '"', ";")) and not file.exists():
        raise SettingsError(
            f"the URL {masked(url)!r} ends in {path[-1]}, which would be in the file's name: remove it"
        )
    return f"sqlite:///{file}"


def _merge_hosts(scheme: str, rest: str) -> str:
    """Merges Celery's list ``amqp://a/prod;amqp://b/prod`` into ``a,b/prod``. ``rest`` follows the first scheme.
    Raises SettingsError if the URLs differ in more than their hosts."""
    # Schemes alternate with the rest of their URLs.
    pieces = [scheme, *re.split(r"\s*[;,]\s*(?:py)?(amqps?|postgres|postgresql)://", rest)]
    schemes = pieces[::2]
    addresses = pieces[1::2]
    is_list = len(addresses) > 1
    if is_list:
        addresses = [address.removesuffix(";") for address in addresses]

    hosts = []
    logins = set()
    paths = set()
    for address in addresses:
        _, _, location = address.rpartition("@")
        login = address.removesuffix(location)
        host = re.split(r"[/?]", location)[0]
        path = location.removeprefix(host)
        if "=" not in host:
            host = host.strip(";").replace(";", ",")
        hosts.append(host)
        logins.add(login)
        paths.add("" if path in _DEFAULT_VHOST_PATHS else path)
    if len(set(schemes)) > 1 or len(logins) > 1 or len(paths) > 1:
        raise SettingsError(
            f"the URLs in the list {masked(f'{scheme}://{rest}')!r} differ in more than their hosts: write "
            f"{scheme}://user:password@host1,host2/name"
        )
    if not is_list and re.search(r"[?&]\w+=", login):  # That @ may be in an option, and not before the hosts.
        return rest
    return login + ",".join(hosts) + path


def _with_escaped_options(rest: str) -> str:
    """Escapes ``@`` and ``#`` in the options if the login is among them, as in ``db1/shop?user=a@b&password=c#d``."""
    location, _, query = rest.partition("?")
    if not re.search(r"(?:^|&)(?:user|password|sslpassword)=", query):
        return rest
    if not re.fullmatch(rf"(?s)(?:.*@)?{_HOSTS}(?:/[^/@:]*)?", location):
        return rest
    query = query.replace("@", "%40").replace("#", "%23")
    return f"{location}?{query}"
