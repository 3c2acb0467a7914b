"""Where settings come from.

A command's flag overrides the environment, which overrides ``configure(...)`` (in Django: ``POSTROOM``), which
overrides the default. Whatever its source, a value loses the white space and the quotes around it.
"""

import itertools
import os
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from postroom.errors import SettingsError, did_you_mean
from postroom.pasted import as_text, bare_url, broker_url, trimmed, unquoted
from postroom.settings import (
    DEFAULT_BROKER,
    DJANGO,
    PARSERS,
    RELEASE_VARIABLES,
    SETTINGS,
    Settings,
    names_database,
)
from postroom.url import checked_namespace, in_namespace

from .database import NAME_THE_URL, ApplicationDatabase

_versions = itertools.count()


class Configuration:
    """The sources of the settings, and the application's ``database``, which the setting ``broker`` may name.

    ``version`` changes with each of them, so that objects built from older settings can be built again.
    """

    def __init__(self) -> None:
        self.version = next(_versions)
        self.database: ApplicationDatabase | None = None
        self._configured: dict[str, object] = {}
        self._configured_by = "default"
        self._base_dir: str | None = None
        self._flags: dict[str, object] = {}

    def use(
        self,
        given: Mapping[str, object],
        base_dir: str | os.PathLike[str],
        source: str,
        database: ApplicationDatabase | None = None,
    ) -> None:
        """Replaces the application's settings. A framework also passes its database. Raises SettingsError."""
        if not isinstance(base_dir, str | os.PathLike):
            raise SettingsError(f"base_dir of {source} must be the path of a folder, not {base_dir!r:.80}")
        settings = {name.lower(): value for name, value in given.items()}
        for name in settings:
            if name not in SETTINGS:
                raise SettingsError(f"unknown setting {name!r} in {source}{did_you_mean(name, SETTINGS)}")
        self._configured, self._base_dir, self._configured_by = settings, trimmed(os.fspath(base_dir)), source
        self.database = database or self.database
        self.version = next(_versions)

    def use_database(self, database: ApplicationDatabase) -> None:
        """Replaces the application's database, and keeps its settings."""
        self.database = database
        self.version = next(_versions)

    def override(self, flags: Mapping[str, object]) -> None:
        """Adds settings from a command's flags. The value None removes one."""
        self._flags = {**self._flags, **flags}
        self.version = next(_versions)

    def flags(self) -> dict[str, str]:
        """Returns the settings from flags, for a child process."""
        return {name: str(value) for name, value in self._flags.items() if value is not None}

    def settings(self) -> Settings:
        """Returns the current settings. Raises SettingsError when one of them is malformed."""
        from pathlib import Path

        base = self._base_dir or str(Path.cwd())
        values: dict[str, object] = {}
        sources = {"base_dir": self._configured_by}
        for name in SETTINGS:
            value, sources[name] = self._given(name)
            if value is not None:
                values[name] = value
        broker = as_text(values.get("broker", DEFAULT_BROKER), "broker")
        database, for_tests = None, False
        if names_database(broker):
            database = broker
            broker, for_tests = self.url_of_database(broker)
        namespace = checked_namespace(values.get("namespace", ""), sources["namespace"])
        secrets = values.get("secrets") if database is None else None  # its login is the framework's
        if secrets is not None and not isinstance(secrets, str | os.PathLike):
            raise SettingsError(f"secrets from {sources['secrets']} must be the path of a file, not {type(secrets)}")
        if not isinstance(history := values.get("history", False), bool):
            values["history"] = broker_url(as_text(history, "history"), base)
        others: dict[str, Any] = {
            name: PARSERS[name](value, sources[name]) if name in PARSERS else str(value)
            for name, value in values.items()
            if name not in ("broker", "namespace", "secrets", "publish_timeout")
        }
        if "://" in others.get("history", ""):
            others["history"] = in_namespace(others["history"], namespace)
        broker_base = str(Path.cwd()) if sources["broker"] == "flag" else base
        broker = in_namespace(broker_url(broker, broker_base), namespace)
        self._warn_of_former_file(broker_base, namespace)
        return Settings(
            broker=broker,
            database=database,
            for_tests=for_tests,
            namespace=namespace or None,
            secrets=None if secrets is None else str(Path(base, os.fspath(secrets))),
            publish_timeout=self.publish_timeout(),
            base_dir=base,
            sources=sources,
            **others,
        )

    def app(self) -> str | None:
        """Returns this one setting. Unlike ``settings``, it works before the application has named its database."""
        app, _ = self._given("app")
        return None if app is None else str(app)

    def celery(self) -> str | None:
        """Returns this one setting, like ``app``."""
        celery, _ = self._given("celery")
        return None if celery is None else str(celery)

    def awaits_database(self) -> bool:
        """Returns whether the broker is the database of an application that has not named it yet."""
        broker, _ = self._given("broker")
        return self.database is None and self.app() is not None and names_database(str(broker))

    def program(self) -> str:
        """Returns a name for this process: that of the application, or of the script if the settings name none."""
        if (app := self.app()) is not None:
            return os.environ.get("DJANGO_SETTINGS_MODULE", DJANGO).partition(".")[0] if app == DJANGO else app
        from pathlib import Path

        script = Path(sys.argv[0] if sys.argv else "")
        return script.parent.name if script.name == "__main__.py" else script.name or "python"

    def publish_timeout(self) -> float:
        """Returns this one setting. Unlike ``settings``, it imports nothing. Raises SettingsError."""
        value, source = self._given("publish_timeout")
        if value is None:
            return 5.0
        try:
            seconds = float(value)  # type: ignore[arg-type]
        except (TypeError, ValueError):
            seconds = -1.0
        if not 0 < seconds <= 3600:
            raise SettingsError(f"publish_timeout from {source} is {value!r}: give seconds, above 0 and up to 3600")
        return seconds

    def url_of_database(self, broker: str) -> tuple[str, bool]:
        """Returns the URL for ``database`` or ``database:NAME``, and ``Settings.for_tests``. Raises SettingsError."""
        if self.database is None:
            raise SettingsError(
                'the broker "database" is that of a Django project, or the one passed to postroom.sqlalchemy.bind(); '
                f"without either, write postgresql://user@host/database. {NAME_THE_URL}"
            )
        return self.database.broker_url(unquoted(broker).partition(":")[2])

    def _warn_of_former_file(self, base: str, namespace: str) -> None:
        """Warns if an SQLite file has the white space after the URL in its name, as earlier versions created it."""
        url = str(next((value for value, _ in self._candidates("broker") if value), ""))
        if url.startswith("sqlite:///") and url != trimmed(url):
            import warnings
            from pathlib import Path

            file = Path(base, in_namespace(url, namespace).removeprefix("sqlite:///"))
            if file.exists():
                warnings.warn(
                    f"The white space after the broker's URL is ignored, but events may still wait in {str(file)!r}."
                    " Stop the processes that use this file, rename it and its -wal file to old.db and old.db-wal,"
                    " and run: postroom move --from sqlite:///old.db",
                    stacklevel=1,
                )

    def _given(self, name: str) -> tuple[object, str]:
        """Returns the value of a setting and its source. The value is None if no source has one."""
        for given, source in self._candidates(name):
            if given is not None:
                value = _cleaned(name, given)
                if value != "" or not source.startswith("environment"):
                    return value, source
        return None, "default"

    def _candidates(self, name: str) -> Iterator[tuple[object, str]]:
        """Yields what each source has for a setting, in the order of precedence."""
        yield self._flags.get(name), "flag"
        if name != "programs":
            variable = f"POSTROOM_{name.upper()}"
            yield os.environ.get(variable), f"environment ({variable})"
        yield self._configured.get(name), self._configured_by
        if name == "app" and self.database is None:
            yield unquoted(os.environ.get("POSTROOM_CELERY", "")).partition(":")[0], "environment (POSTROOM_CELERY)"
        for variable in RELEASE_VARIABLES if name == "release" else ():
            yield os.environ.get(variable), f"environment ({variable})"


def _cleaned(name: str, value: object) -> object:
    """Removes what surrounds a value, or each of its items."""
    if isinstance(value, os.PathLike) and name == "secrets":
        value = os.fspath(value)
    if isinstance(value, str):
        if name == "live_secret":  # ``live.token`` ignores its white space, but needs it for older processes
            return value if trimmed(value) else ""
        return bare_url(value) if name in ("broker", "history") else unquoted(value)
    if isinstance(value, list | tuple) and name == "live_origins":
        return [_cleaned(name, each) for each in value]
    if isinstance(value, Mapping):  # the quotes of a command belong to its words
        return {key: trimmed(each) if isinstance(each, str) else each for key, each in value.items()}
    return value
