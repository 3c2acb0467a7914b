"""Where the broker is and how to log in: settings, and where each of them came from.

A command's flag beats the environment beats ``configure(...)`` (in Django: ``POSTROOM``) beats the default.
"""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec import Struct, structs

from .errors import SettingsError, did_you_mean
from .url import absolute, checked_namespace, in_namespace, masked

DEFAULT_BROKER = "sqlite:///postroom.db"
DJANGO = "django"
"""The application that is the Django project of DJANGO_SETTINGS_MODULE."""
WORKERS = "workers"
RELAY = "relay"
LIVE = "live"
"""What ``postroom run`` calls the workers, the relay and the live server among its programs."""


class Settings(Struct):
    """What a process runs with. Paths are absolute; ``sources`` says where each setting came from.

    ``database``: the setting ``broker`` as it was given, if it names a database of the framework's. ``for_tests``:
    that database has been given another name, as a test runner does. It does not prove that tests are running."""

    broker: str = DEFAULT_BROKER
    database: str | None = None
    for_tests: bool = False
    namespace: str | None = None
    secrets: str | None = None
    app: str | None = None
    publish_timeout: float = 5.0
    management: str | None = None
    outbox: str | None = None
    programs: dict[str, list[str]] = {}
    live_secret: str | None = None
    live_url: str = "/live/"
    live_origins: list[str] = []
    live_audiences: str | None = None
    live_queues: str | None = None
    alerts: str | None = None
    base_dir: str = ""
    sources: dict[str, str] = {}

    @property
    def live_port(self) -> int:
        """Where ``postroom live`` listens, unless it is told otherwise: the port in ``live_url``, or 8001."""
        host, colon, rest = self.live_url.partition(":")
        port = rest.partition("/")[0]
        return int(port) if colon and not host and port.isdigit() else 8001

    def __repr__(self) -> str:
        secrets = {name: "***" for name in ("live_secret", "alerts") if getattr(self, name) is not None}
        return masked(Struct.__repr__(structs.replace(self, **secrets)))


SETTINGS = tuple(
    name for name in Settings.__struct_fields__ if name not in ("database", "for_tests", "base_dir", "sources")
)
"""What the application, the environment and flags can set."""

SHORTEST_SECRET = 32

_configured: dict[str, object] = {}
_configured_by = "default"
_base_dir: str | None = None
_flags: dict[str, object] = {}
changes = 0
"""Grows whenever settings are given, so that what was built from older ones can be built again."""


def configure(
    *,
    broker: str | None = None,
    secrets: str | os.PathLike[str] | None = None,
    app: str | None = None,
    publish_timeout: float | None = None,
    management: str | None = None,
    outbox: str | None = None,
    programs: Mapping[str, str | Sequence[str]] | None = None,
    live_secret: str | None = None,
    live_url: str | None = None,
    live_origins: Sequence[str] | None = None,
    alerts: str | None = None,
    namespace: str | None = None,
    base_dir: str | os.PathLike[str] | None = None,
) -> None:
    """Settings of an application that is not Django's. Call it once, where the application is imported.

    ``broker``: a URL, ``sqlite:///postroom.db`` by default. ``secrets``: an INI file whose section ``[secrets]`` has
    ``rabbitmq_password = …`` or ``postgresql_password = …``, or a file that is the password in one line. ``app``: the
    module that declares queues and workers, for commands. ``publish_timeout``: seconds. ``management``: where
    RabbitMQ's management API answers, ``http://mq1:15672``, which tells commands more than AMQP does. ``outbox``: the
    function that opens a connection to the database of the outbox, ``"shop.database:connect"``, for ``postroom
    relay``. ``programs``: what ``postroom run`` starts beside the processors, by name: ``{"web": "python manage.py
    runserver"}``. ``live_secret``: signs the tokens of browsers that receive live events; without it there are none.
    ``live_url``: where browsers find the live server, ``"/live/"`` by default; ``":8001/live/"`` is a port of the
    page's own host. ``live_origins``: other sites whose pages may connect to it. ``alerts``: a webhook, or a mail
    server and an address, that is told when a queue stands still or gives events up. ``namespace``: gives the project
    names of its own in a broker that it shares with others. Relative paths start at ``base_dir``, by default the
    folder of the module that calls this."""
    given = {name: value for name, value in locals().items() if name in SETTINGS and value is not None}
    if base_dir is None:
        from pathlib import Path

        base_dir = Path(sys._getframe(1).f_code.co_filename).resolve().parent
    use(given, base_dir, "configure()")


def use(given: Mapping[str, object], base_dir: str | os.PathLike[str], source: str) -> None:
    """Takes ``given`` as the application's settings, replacing earlier ones. Raises SettingsError."""
    global _configured, _base_dir, _configured_by, changes
    if not isinstance(base_dir, str | os.PathLike):
        raise SettingsError(f"base_dir of {source} must be the path of a folder, not {base_dir!r:.80}")
    settings = {name.lower(): value for name, value in given.items()}
    for name in settings:
        if name not in SETTINGS:
            raise SettingsError(f"unknown setting {name!r} in {source}{did_you_mean(name, SETTINGS)}")
    _configured, _base_dir, _configured_by = settings, os.fspath(base_dir), source
    changes += 1


def override(**flags: object) -> None:
    """Settings from a command's flags, which beat all others; None removes one."""
    global changes
    _flags.update(flags)
    changes += 1


def settings() -> Settings:
    """The settings in force. Raises SettingsError when one of them is malformed."""
    from pathlib import Path

    base = _base_dir or str(Path.cwd())
    values: dict[str, object] = {}
    sources = {"base_dir": _configured_by}
    for name in SETTINGS:
        value, sources[name] = _given(name)
        if value is not None:
            values[name] = value
    broker = values.get("broker", DEFAULT_BROKER)
    if not isinstance(broker, str):
        raise SettingsError(f"the setting broker must be a URL in text, not {type(broker).__name__}")
    database, for_tests = None, False
    if names_database(broker):
        database = broker
        broker, for_tests = url_of_database(broker)
    namespace = checked_namespace(values.get("namespace", ""), sources["namespace"])
    secrets = values.get("secrets") if database is None else None  # its login is the framework's
    if secrets is not None and not isinstance(secrets, str | os.PathLike):
        raise SettingsError(f"secrets from {sources['secrets']} must be the path of a file, not {secrets!r:.80}")
    others: dict[str, Any] = {
        name: _READ[name](value, sources[name]) if name in _READ else str(value)
        for name, value in values.items()
        if name not in ("broker", "namespace", "secrets", "publish_timeout")
    }
    return Settings(
        broker=in_namespace(absolute(broker, str(Path.cwd()) if sources["broker"] == "flag" else base), namespace),
        database=database,
        for_tests=for_tests,
        namespace=namespace or None,
        secrets=None if secrets is None else str(Path(base, os.fspath(secrets))),
        publish_timeout=publish_timeout(),
        base_dir=base,
        sources=sources,
        **others,
    )


def program() -> str:
    """What this process is called, for people: by the application, or, if the settings name none, by the script."""
    app, _ = _given("app")
    if app is not None:
        return os.environ.get("DJANGO_SETTINGS_MODULE", DJANGO).partition(".")[0] if app == DJANGO else str(app)
    from pathlib import Path

    script = Path(sys.argv[0] if sys.argv else "")
    return script.parent.name if script.name == "__main__.py" else script.name or "python"


def names_database(broker: str) -> bool:
    """Whether this is a database of the framework's, ``database`` or ``database:NAME``, and no URL."""
    return broker.partition(":")[0] == "database"


def url_of_database(broker: str) -> tuple[str, bool]:
    """The URL of such a database, and ``Settings.for_tests``. Raises SettingsError."""
    if framework_database is None:
        raise SettingsError(
            'the broker "database" is that of a Django project; here write postgresql://user@host/database'
        )
    return framework_database(broker.partition(":")[2])


framework_database: Callable[[str], tuple[str, bool]] | None = None
"""``url_of_database`` for a name, which may be empty. A framework sets it if its databases can be brokers."""


def _given(name: str) -> tuple[object, str]:
    """The value of a setting, None if nobody gave one, and where it came from."""
    variable = f"POSTROOM_{name.upper()}"
    for value, source in (
        (_flags.get(name), "flag"),
        (os.environ.get(variable) or None if name != "programs" else None, f"environment ({variable})"),
        (_configured.get(name), _configured_by),
    ):
        if value is not None:
            return value, source
    return None, "default"


def publish_timeout() -> float:
    """This setting alone. Imports nothing, unlike ``settings``. Raises SettingsError."""
    value, source = _given("publish_timeout")
    if value is None:
        return 5.0
    try:
        seconds = float(value)  # type: ignore[arg-type]
    except (TypeError, ValueError):
        seconds = -1.0
    if not 0 < seconds <= 3600:
        raise SettingsError(f"publish_timeout from {source} is {value!r}: give seconds, above 0 and up to 3600")
    return seconds


def _secret(value: object, source: str) -> str:
    if not isinstance(value, str) or len(value) < SHORTEST_SECRET:
        raise SettingsError(
            f"live_secret from {source} must be a text of {SHORTEST_SECRET} characters or more that nobody can guess:"
            " python -c 'import secrets; print(secrets.token_urlsafe(32))' prints one"
        )
    return value


def _origins(value: object, source: str) -> list[str]:
    origins = value.split() if isinstance(value, str) else value
    if not isinstance(origins, list | tuple) or not all(
        isinstance(each, str) and each.startswith(("http://", "https://")) and each.count("/") == 2
        for each in origins
    ):
        raise SettingsError(
            f'live_origins from {source} must be a list such as ["https://example.com"], not {value!r}'
        )
    return list(origins)


def _alerts(value: object, source: str) -> str:
    scheme, _, rest = str(value).partition("://")
    host, _, path = rest.partition("/")
    if not host or not (scheme in ("http", "https") or (scheme in ("smtp", "smtps") and "@" in path)):
        raise SettingsError(  # it is a secret, so it is not quoted
            f"alerts from {source} must be a webhook (https://…), or a mail server with an address, such as"
            " smtp://localhost/ops@example.com"
        )
    return str(value)


def _programs(value: object, source: str) -> dict[str, list[str]]:
    import shlex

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
                f"programs from {source} has {name!r}: {command!r}; a name is a word other than {RELAY!r} and "
                f"{LIVE!r}, and a command begins with a program"
            )
        programs[str(name)] = words
    return programs


_READ: Final[dict[str, Callable[[object, str], Any]]] = {
    "programs": _programs,
    "live_secret": _secret,
    "live_origins": _origins,
    "alerts": _alerts,
}
"""From the value of a setting and its source to what ``Settings`` has. They raise SettingsError. Others are texts."""
