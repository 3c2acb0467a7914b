"""The settings, their defaults, and how their values are validated. ``runtime.configuration`` collects the values."""

import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import StrEnum
from importlib.util import find_spec
from typing import Any, Final
lazy import shlex

from msgspec import Struct

from postroom.errors import SettingsError

from .system.durations import UNIT_SECONDS, setting_in_seconds
from .url import masked, masked_url

DEFAULT_BROKER = "sqlite:///postroom.db"
TEST_BROKER: Final = "memory://postroom-testing"
"""The queues of a test, which exist only in the memory of its process."""
OVERRIDDEN_BROKER: Final = "POSTROOM in override_settings"
"""The source of the settings while Django's ``override_settings`` names another broker than the project does."""
DEFAULT_GRACE: Final = 25.0  # seconds for running events at shutdown; Heroku and Kubernetes kill a process after 30
MAX_GRACE: Final = 3600.0
DJANGO = "django"
"""The value of the setting ``app`` that stands for the Django project of DJANGO_SETTINGS_MODULE."""
WORKERS = "workers"
RELAY = "relay"
LIVE = "live"
"""The names of the built-in programs of ``postroom run``."""
HISTORY_OFF: Final = "off"
MIN_HISTORY_SIZE: Final = 10_000_000
MAX_HISTORY_DAYS: Final = 3650
MAX_SIZE: Final = 2**60
SIZE_UNITS: Final = {"MB": 10**6, "GB": 10**9}
DEFAULT_LIVE_PORT: Final = 8001
MAX_RELEASE_LENGTH: Final = 100
SHORT_COMMIT_LENGTH: Final = 12
RELEASE_VARIABLES: Final = (
    "SENTRY_RELEASE",
    "HEROKU_BUILD_COMMIT",
    "HEROKU_SLUG_COMMIT",
    "RENDER_GIT_COMMIT",
    "RAILWAY_GIT_COMMIT_SHA",
    "KAMAL_VERSION",
    "DD_VERSION",
    "K_REVISION",
)
"""The environment variables in which platforms name the release. The first one is the default of ``release``."""


class DetailLevel(StrEnum):
    """The values of the setting ``keep_details``. Each keeps what the one before it keeps, and more."""

    NOTHING = "nothing"
    IDS = "ids"
    FAILURES = "failures"
    ALL = "all"


class HistoryOptions(Struct, frozen=True):
    """The settings ``history``, ``history_days`` and ``history_size``, with their defaults."""

    url: str | None = None
    days: float = 7.0
    size: int = 1_000_000_000

    def __repr__(self) -> str:
        return f"HistoryOptions(url={self.url and masked(self.url)!r}, days={self.days}, size={self.size})"


class Settings(Struct):
    """The settings of a process. Paths are absolute, and ``sources`` says where each setting came from.

    ``database`` is the original value of ``broker``, if that names a database of the framework. ``for_tests`` means
    that this database has been renamed, as a test runner does. It does not prove that tests are running.
    """

    broker: str = DEFAULT_BROKER
    database: str | None = None
    for_tests: bool = False
    namespace: str | None = None
    environment: str | None = None
    secrets: str | None = None
    app: str | None = None
    publish_timeout: float = 5.0
    management: str | None = None
    outbox: str | None = None
    programs: dict[str, list[str]] = {}
    encryption_keys: tuple[str, ...] | None = None
    live_secret: str | None = None
    live_url: str = "/live/"
    live_origins: list[str] = []
    live_audiences: str | None = None
    live_queues: str | None = None
    alerts: str | None = None
    dashboard_url: str | None = None
    celery: str | None = None
    release: str | None = None
    history: str | None = None
    history_days: float | None = None
    history_size: int | None = None
    keep_details: DetailLevel = DetailLevel.NOTHING
    base_dir: str = ""
    sources: dict[str, str] = {}

    @property
    def history_options(self) -> HistoryOptions:
        default = HistoryOptions()
        return HistoryOptions(self.history, self.history_days or default.days, self.history_size or default.size)

    @property
    def live_port(self) -> int:
        """The default port of ``postroom live``: the one in ``live_url``, or 8001."""
        host, colon, rest = self.live_url.partition(":")
        port = rest.partition("/")[0]
        if colon and not host and port.isdigit():
            return int(port)
        return DEFAULT_LIVE_PORT

    def shown(self, name: str) -> str:
        """Returns a setting as text that contains no password."""
        value = getattr(self, name)
        if value is not None and name in ("encryption_keys", "live_secret", "alerts"):
            return "***"
        if value and name in ("broker", "management"):
            return masked_url(value)
        return masked(str(value))

    def __repr__(self) -> str:
        fields = (f"{name}={self.shown(name)}" for name in self.__struct_fields__ if name != "sources")
        return f"Settings({', '.join(fields)}, sources={self.sources})"


SETTINGS = tuple(
    name for name in Settings.__struct_fields__ if name not in ("database", "for_tests", "base_dir", "sources")
)
"""The names of the settings that the application, environment variables and flags can set."""

MIN_SECRET_LENGTH = 32


def names_database(broker: str) -> bool:
    """Returns whether the setting ``broker`` is ``database`` or ``database:NAME``, and not a URL."""
    return broker.partition(":")[0] == "database"


def _parse_live_secret(value: object, source: str) -> str:
    if not isinstance(value, str) or len(value) < MIN_SECRET_LENGTH:
        raise SettingsError(
            f"live_secret from {source} must be a text of {MIN_SECRET_LENGTH} characters or more that nobody can"
            " guess: python -c 'import secrets; print(secrets.token_urlsafe(32))' prints one"
        )
    return value


def _parse_encryption_keys(value: object, source: str) -> tuple[str, ...]:
    entries = value if isinstance(value, list | tuple) else [value]
    keys: list[str] = []
    for entry in entries:
        text = entry.decode(errors="replace") if isinstance(entry, bytes) else str(entry)
        keys += text.replace(",", " ").split()
    if not all(re.fullmatch(r"[A-Za-z0-9_-]{43}=", key) for key in keys):
        raise SettingsError(
            f"encryption_keys from {source} must be Fernet keys without quotes, the newest first. This prints one: "
            "python -c 'from cryptography.fernet import Fernet; print(Fernet.generate_key().decode())'"
        )
    if keys and find_spec("cryptography") is None:
        raise SettingsError(f"encryption_keys from {source} needs cryptography: pip install 'postroom[encryption]'")
    return tuple(keys)


def _parse_origins(value: object, source: str) -> list[str]:
    origins = value.split() if isinstance(value, str) else value
    if not isinstance(origins, list | tuple) or not all(_is_origin(origin) for origin in origins):
        raise SettingsError(
            f'live_origins from {source} must be a list such as ["https://example.com"], not {masked(repr(value))}'
        )
    return list(origins)


def _is_origin(value: object) -> bool:
    """Returns whether the value is an HTTP or HTTPS URL without a path."""
    return isinstance(value, str) and value.startswith(("http://", "https://")) and value.count("/") == 2


def _parse_alerts(value: object, source: str) -> str:
    """Returns the URL of a webhook or a mail server. It is a secret, so no error quotes it."""
    # A webhook's query may contain other URLs, but none of a mail server.
    if re.search(r"://(?:[^?]*[,;\s]['\"]?https?|.*[,;\s]['\"]?smtps?)://", str(value)):
        raise SettingsError(f"alerts from {source} has several URLs: give either one webhook or one mail server")
    url = str(value)
    match = re.fullmatch(r"(http|smtp)s?://(?:[^][/?#]*@)?(?:\[[\w:.%]+\]|[\w.-]+)(?::\d{1,5})?([/?#].*)?", url)
    if match and url.isprintable():
        protocol, path = match.groups("")
        if protocol == "http" and " " not in path:
            return url
        recipient = path.partition("?")[0]
        if protocol == "smtp" and re.fullmatch("/[^/]*@[^/]*", recipient):
            _check_mail_options(path, source, requires_tls=url.startswith("smtps:"))
            return url
    raise SettingsError(
        f"alerts from {source} must be a webhook (https://…), or a mail server with an address, such as"
        " smtp://localhost/ops@example.com. In a user or password, percent-encode /, ?, #, [ and ]"
    )


def _check_mail_options(path: str, source: str, *, requires_tls: bool) -> None:
    option = re.search(r"(?i)[?&](\w*(?:ssl|tls)|secure)=(?!false|0)", path)
    if option and not requires_tls:
        raise SettingsError(
            f"alerts from {source} has the unknown option {option[1]!r}: remove it, and write smtps:// to require TLS"
        )
    if re.search(r"[?&]from=(?![^&]+(?:@|%40)[^&])", path):
        raise SettingsError(f"alerts from {source} has a sender that is not an address: write ?from=app@example.com")


def _parse_management(value: object, source: str) -> str:
    return re.sub(r"/#/[^@]*\Z", "", str(value))  # a browser's address bar also has the page


def _parse_outbox(value: object, source: str) -> str:
    text = str(value)
    if re.search(r"[/@=]", text):
        raise SettingsError(
            f"outbox from {source} is {masked_url(text)!r}: write module:function, which opens a connection"
            " to that database"
        )
    return text


def _parse_dashboard_url(value: object, source: str) -> str:
    url = str(value)
    scheme, _, rest = url.partition("://")
    is_plain = url.isprintable() and set(url).isdisjoint(" ?#") and masked(url) == url  # every alert contains it
    if scheme not in ("http", "https") or not rest.partition("/")[0] or not is_plain:
        raise SettingsError(
            f"dashboard_url from {source} must be the address of the dashboard's first page without a login, such as"
            f" https://example.com/queues/, not {masked(url)!r:.80}"
        )
    return url


def _parse_release(value: object, source: str) -> str:
    text = "".join(character if character.isprintable() else "?" for character in str(value).strip())
    is_commit = len(text) == 40 and set(text) <= set("0123456789abcdef")
    if is_commit:
        return text[:SHORT_COMMIT_LENGTH]
    return text[:MAX_RELEASE_LENGTH]


def _parse_history(value: object, source: str) -> str:
    if value is False or str(value).lower() == HISTORY_OFF:
        return HISTORY_OFF
    text = str(value)
    if not text.startswith(("sqlite:///", "postgresql://", "postgres://")):
        raise SettingsError(
            f'history from {source} is {masked_url(text)!r}: give "off", or a URL such as sqlite:///history.db or'
            " postgresql://user@host/database"
        )
    return text


def _parse_history_days(value: object, source: str) -> float:
    day = UNIT_SECONDS["d"]
    seconds = None if isinstance(value, bool) else setting_in_seconds(value, unit=day)
    if seconds is not None and 0 < seconds <= MAX_HISTORY_DAYS * day:
        return seconds / day
    raise SettingsError(
        f"history_days from {source} is {value!r}: give a number above 0 and up to {MAX_HISTORY_DAYS}, or a duration"
        ' such as "12h"'
    )


def size_in_bytes(value: object) -> int | None:
    """Parses a number of bytes, or a size such as "500MB" or "2GB". Returns None if the value is neither."""
    text = str(value).upper().strip()
    suffix = text[-2:]
    if suffix in SIZE_UNITS:
        text = text.removesuffix(suffix)
    try:
        size = float(text) * SIZE_UNITS.get(suffix, 1)
    except ValueError:
        return None
    if not 0 <= size < MAX_SIZE:
        return None
    return int(size)


def _parse_history_size(value: object, source: str) -> int:
    size = size_in_bytes(value)
    if size is not None and size >= MIN_HISTORY_SIZE:
        return size
    raise SettingsError(
        f'history_size from {source} is {value!r}: give at least 10 MB, in bytes or as in "500MB" or "2GB". To keep'
        ' no history, set history to "off"'
    )


def _parse_keep_details(value: object, source: str) -> DetailLevel:
    with suppress(ValueError):
        return DetailLevel(str(value).lower())
    raise SettingsError(
        f'keep_details from {source} is {masked(repr(value)):.80}: give "nothing", "ids", "failures" or "all"'
    )


def _parse_programs(value: object, source: str) -> dict[str, list[str]]:
    if not isinstance(value, Mapping):
        raise SettingsError(f'programs from {source} must be a dict such as {{"web": "python manage.py runserver"}}')
    programs: dict[str, list[str]] = {}
    for name, command in value.items():
        if isinstance(command, str):
            words = shlex.split(command)
        elif isinstance(command, list | tuple) and all(isinstance(word, str | os.PathLike) for word in command):
            words = [os.fspath(word) for word in command]
        else:
            words = []
        if not words or not str(name).isidentifier() or name in (RELAY, LIVE):
            raise SettingsError(
                f"programs from {source} has {name!r}: {masked(repr(command))}; a name is a word other than "
                f"{RELAY!r} and {LIVE!r}, and a command begins with a program"
            )
        programs[str(name)] = words
    return programs


PARSERS: Final[dict[str, Callable[[object, str], Any]]] = {
    "programs": _parse_programs,
    "encryption_keys": _parse_encryption_keys,
    "live_secret": _parse_live_secret,
    "live_origins": _parse_origins,
    "alerts": _parse_alerts,
    "management": _parse_management,
    "outbox": _parse_outbox,
    "release": _parse_release,
    "history": _parse_history,
    "history_days": _parse_history_days,
    "history_size": _parse_history_size,
    "keep_details": _parse_keep_details,
    "dashboard_url": _parse_dashboard_url,
}
"""The functions that validate and convert a setting, given its value and source. All other settings are strings."""


def describe_app(app: str) -> str:
    """Returns how a message names the application, so that a project's error is not blamed on Django itself."""
    return "the Django project" if app == DJANGO else app
