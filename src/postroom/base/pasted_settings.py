"""Refuses settings that were pasted with other text, and rewrites the URLs of other programs."""

import re
from pathlib import Path
from typing import Final

from postroom.errors import SettingsError

from .url import masked, masked_url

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
    """Returns the text without the byte-order mark, white space and line ends that a file leaves around it."""
    return text.removeprefix("\ufeff").strip()


def check_bare(text: str, setting: str) -> None:
    """Raises SettingsError if something was pasted along with the value of ``setting``. The error never quotes it."""
    if text.startswith(tuple("\"'`<\u2018\u201c\u201e")):
        raise SettingsError(f"{setting} has quotes around it, which have become part of the value: remove them")
    if invisible := re.search(r"[\u200b-\u200f\u202a\u202c\u2060\ufeff]", text[:1] + text[-1:]):
        raise SettingsError(
            f"{setting} begins or ends with the invisible character U+{ord(invisible[0]):X}: remove it"
        )
    if re.match(r"""[\w $.-]+(?:=|:?\s)\s*["']?[\w+:]+://""", text):
        raise SettingsError(f"{setting} has a name or a command before its URL: give only the URL")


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


def broker_url(url: str, base: str) -> str:
    """Returns the URL of a broker or of the history as Postroom writes it, with a relative SQLite path resolved
    against ``base``. Any other text is returned for the caller to refuse. Raises SettingsError."""
    if "#" in url and "password=" not in url and re.search(_WITH_COMMENT, url):
        raise SettingsError("the URL is followed by a comment, which has become part of the setting: remove it")
    if url.startswith("sqlite:"):
        return _resolve_sqlite_url(url, base)
    if re.search(r"\s(?:\w+=)?[\"']?(?:postgres|amqp)\w*://", re.sub(r"[;,]\s+", ";", url)):
        raise SettingsError(f"the URL {masked_url(url)!r} is followed by a second one: give only one")
    return _normalize_server_url(url)


def _normalize_server_url(url: str) -> str:
    """Converts a URL of Celery, SQLAlchemy or JDBC to one of PostgreSQL or RabbitMQ."""
    scheme, slashes, rest = url.partition("://")
    is_jdbc = scheme == "jdbc:postgresql"
    database, has_driver, _ = scheme.removeprefix("jdbc:").partition("+")
    if slashes and database == "sqlite":
        raise SettingsError(OWN_FILE)
    scheme = database if database in ("postgresql", "postgres") else scheme.replace("pyamqp", "amqp")
    if not slashes or scheme not in ("postgresql", "postgres", "amqp", "amqps"):
        return url
    if has_driver and rest.rpartition("@")[0].endswith(":***"):
        raise SettingsError(
            "the broker URL has *** for its password, which str() of SQLAlchemy's URL hides: pass the URL itself, as "
            "in configure(broker=engine.url)"
        )
    rest = _merge_hosts(scheme, rest)
    _check_login_options(rest)
    if is_jdbc and not re.search(r"(?i)[?&]sslmode=", rest):  # for JDBC, ssl=true also verifies the server
        rest = re.sub(r"(?i)(?<=[?&])ssl(?:=true|=)?(?=&|$)(?!.*@)", "sslmode=verify-full", rest)
    return f"{scheme}://{rest}"


def _resolve_sqlite_url(url: str, base: str) -> str:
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


def _check_login_options(rest: str) -> None:
    """Raises SettingsError for ``db1:5432/shop?user=a@b`` and the like, where ``b`` would be taken for the host."""
    location, _, query = rest.partition("?")
    has_login = re.search(r"(?:^|&)(?:user|password|sslpassword)=", query)
    if has_login and re.search("[@#]", query) and re.fullmatch(rf"(?s)(?:.*@)?{_HOSTS}(?:/[^/@:]*)?", location):
        raise SettingsError("the URL has an @ or a # in its options: write %40 for @ and %23 for # there")
