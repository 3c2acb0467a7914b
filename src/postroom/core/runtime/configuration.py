"""Where settings come from.

A command's flag overrides the environment, which overrides ``configure(...)`` (in Django: ``POSTROOM``), which
overrides the default. Whatever its source, a value loses the white space and the quotes around it. A child process
uses the broker of its parent, or refuses to use any, unless it has been given settings of its own.
"""

import copy
import itertools
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from postroom.base.pasted_settings import as_text, broker_url, check_bare, strip_invisible
from postroom.base.settings import (
    DEFAULT_BROKER,
    DJANGO,
    OVERRIDDEN_BROKER,
    PARSERS,
    RELEASE_VARIABLES,
    SETTINGS,
    HistoryOptions,
    Settings,
    names_database,
)
from postroom.base.system import suites
from postroom.base.system.application_folder import (
    SOURCE_FOLDER,
    folder_of_app,
    folder_of_module,
    folder_of_settings,
    other_folders_of_module,
)
from postroom.base.system.durations import DURATION_FORMS, setting_in_seconds
from postroom.base.system.libraries import is_library
from postroom.base.url import in_namespace, namespace_of, validate_namespace
from postroom.errors import NAME_THE_URL, SettingsError, did_you_mean

from . import parent
from .database import ApplicationDatabase

MAX_REPLACED: Final = 8  # earlier broker locations that are remembered for child processes
_SCRIPT_NAMES: Final = ("__main__", "__mp_main__")
_DEFAULTS: Final = Settings()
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
        self._folder: str | None = None
        self._declaring_modules: dict[ModuleType, str | None] = {}  # with their folders
        self._former_dirs: Sequence[str | os.PathLike[str]] = ()
        self._is_from_test = False
        self._keys_given: object = None
        self._keys: tuple[str, ...] = ()
        self._replaced: tuple[tuple[str, str], ...] = ()

    def use(
        self,
        given: Mapping[str, object],
        base_dir: str | os.PathLike[str],
        source: str,
        database: ApplicationDatabase | None = None,
        *,
        former_dirs: Sequence[str | os.PathLike[str]] = (),
        is_from_test: bool = False,
    ) -> None:
        """Replaces the application's settings with ``given``, and tells future child processes. ``source`` names the
        settings in messages, and relative paths start at ``base_dir``. A framework also passes its database, and
        the folders that earlier releases took for ``base_dir``. Raises SettingsError."""
        if not isinstance(base_dir, str | os.PathLike):
            raise SettingsError(f"base_dir of {source} must be the path of a folder, not {base_dir!r:.80}")
        settings = {name.lower(): value for name, value in given.items()}
        for name in settings:
            if name not in SETTINGS:
                raise SettingsError(f"unknown setting {name!r} in {source}{did_you_mean(name, SETTINGS)}")
        self._note_replacement(settings, source)
        self._configured, self._base_dir, self._configured_by = settings, strip_invisible(os.fspath(base_dir)), source
        self._former_dirs, self._is_from_test = former_dirs, is_from_test
        self.database = database or self.database
        self.version = next(_versions)
        self.tell_children()

    @contextmanager
    def temporarily(self, given: Mapping[str, object], source: str) -> Iterator[None]:
        """Replaces the application's settings with ``given`` for a block. Relative paths start where they did."""
        earlier = self._configured, self._configured_by
        self._configured = {name.lower(): value for name, value in given.items()}
        self._configured_by = source
        self.override({})
        try:
            yield
        finally:
            self._configured, self._configured_by = earlier
            self.override({})

    def existing_file(self, given: Mapping[str, object], base_dir: str | os.PathLike[str]) -> str | None:
        """Returns the broker's file after a call of ``use`` with these arguments, if it is SQLite's and exists."""
        other = copy.copy(self)
        other._configured = {name.lower(): value for name, value in given.items()}
        other._base_dir = os.fspath(base_dir)
        with suppress(SettingsError):
            location = other._location()
            file = location.removeprefix("sqlite:///")
            if file != location and os.path.isfile(file):  # noqa: PTH113
                return file
        return None

    def former_files(self) -> set[str]:
        """Returns the existing SQLite files that earlier releases would have used instead of the broker's, or that
        a process uses which imports the application under another name."""
        folders = self._other_folders() if self._lacks_base_dir() else self._former_dirs
        files = {self.existing_file(self._configured, folder) for folder in folders}
        return {file for file in files if file and f"sqlite:///{file}" != self._location(self._url())}

    def note_declaration(self, module: ModuleType | None) -> None:
        """Records that this module declares a queue or a handler. Without ``base_dir``, the broker's file is beside
        such modules."""
        if module is None or module in self._declaring_modules or self._base_dir is not None:
            return
        previous_folders = self._application_folders()
        self._declaring_modules = {**self._declaring_modules, module: folder_of_module(module)}
        if self._lacks_base_dir() and self._application_folders() != previous_folders:
            self.version = next(_versions)
        self.tell_children()

    def use_database(self, database: ApplicationDatabase) -> None:
        """Replaces the application's database, and keeps its settings."""
        self.database = database
        self.version = next(_versions)

    def override(self, flags: Mapping[str, object]) -> None:
        """Adds settings from a command's flags. The value None removes one."""
        self._flags = {**self._flags, **flags}
        self.version = next(_versions)
        self.tell_children()

    def keep_folder(self) -> None:
        """Resolves relative paths against the current folder from now on, also after ``os.chdir`` and in children."""
        self._folder = os.getcwd()  # noqa: PTH109
        self.tell_children()

    def tell_children(self) -> None:
        """Describes the broker in an environment variable, for the processes that this one starts from now on."""
        try:
            parent.tell_children(self._as_parent())
            self._tell_children_of_test()
        except SettingsError, OSError, UnicodeError:  # the first use of the broker reports it
            parent.tell_children(None)

    def check_broker(self) -> None:
        """Raises SettingsError if this process would use another broker than the parent process that it follows, or
        than its Django project, because it has not loaded their settings. Also raises it if other processes of the
        application might not find the broker's file."""
        if followed := self._followed():
            location = self._location(followed.broker)
            if followed.location not in (location, self._location()):
                raise SettingsError(followed.refusal(location))
        elif self._base_dir is None and self.app() is None and self._given("broker")[0] is None:
            self._check_django_settings()
        if self._lacks_base_dir() and not (followed and followed.broker):
            self._check_application_folders()

    def refuse_test(self) -> None:
        """Raises SettingsError if this process belongs to a test run, and would use the application's real broker."""
        if not suites.is_test_run() and suites.REAL_BROKER not in os.environ:
            return
        location = self._location(self._url())
        if self._is_closed_to_tests(location) and not self.settings().for_tests:
            raise SettingsError(suites.refusal(location))

    def flags(self) -> dict[str, str]:
        """Returns the settings from flags, for a child process."""
        return {name: str(value) for name, value in self._flags.items() if value is not None}

    def settings(self) -> Settings:
        """Returns the current settings. Raises SettingsError when one of them is malformed."""
        settings = self.settings_without_broker()
        broker = settings.broker
        if settings.database is not None:
            broker, settings.for_tests = self.url_of_database(broker)
        namespace = settings.namespace or ""
        base = self._broker_folder()
        settings.broker = in_namespace(broker_url(broker, base), namespace)
        return settings

    def settings_without_broker(self) -> Settings:
        """Works like ``settings``, but leaves ``broker`` as it was given, so that it need not be usable."""
        base = self._base_dir or self._current_folder()
        values: dict[str, object] = {}
        sources = {"base_dir": self._configured_by}
        for name in SETTINGS:
            value, sources[name] = self._checked(name)
            if value is not None:
                values[name] = value
        broker, sources["broker"] = self._broker()
        database = broker if names_database(broker) else None
        namespace = validate_namespace(values.get("namespace", ""), sources["namespace"])
        secrets = values.get("secrets") if database is None else None  # its login is the framework's
        if secrets is not None and not isinstance(secrets, str | os.PathLike):
            raise SettingsError(f"secrets from {sources['secrets']} must be the path of a file, not {type(secrets)}")
        parsed_values: dict[str, Any] = {
            name: _parsed(name, value, sources[name])
            for name, value in values.items()
            if name not in ("broker", "namespace", "secrets", "publish_timeout", "history")
        }
        return Settings(
            broker=broker,
            database=database,
            namespace=namespace or None,
            secrets=None if secrets is None else str(Path(base, os.fspath(secrets))),
            publish_timeout=self.publish_timeout(),
            history=self._history_url(),
            base_dir=base,
            sources=sources,
            **parsed_values,
        )

    def setting(self, name: str) -> Any:
        """Returns one setting without the cost of reading the others. It is not for ``publish_timeout``, nor for
        the settings that say where the broker or the history is. Raises SettingsError."""
        value, source = self._checked(name)
        return getattr(_DEFAULTS, name) if value is None else _parsed(name, value, source)

    def namespace(self) -> str:
        """Returns the namespace, from the broker's URL or else from the setting. Raises SettingsError."""
        url, _ = self._broker()
        if "namespace=" in url and (namespace := namespace_of(url)):
            return namespace
        value, source = self._checked("namespace")
        return validate_namespace("" if value is None else value, source)

    def history_options(self) -> HistoryOptions:
        """Returns the settings of the history without the cost of reading the others. Raises SettingsError."""
        settings = Settings(
            history=self._history_url(),
            history_days=self.setting("history_days"),
            history_size=self.setting("history_size"),
        )
        return settings.history_options

    def _history_url(self) -> str | None:
        history, source = self._checked("history")
        if history is None:
            return None
        if not isinstance(history, bool):
            history = broker_url(as_text(history, "history"), self._base_dir or self._current_folder())
        url: str | None = _parsed("history", history, source)
        if url is None or "://" not in url:
            return url
        namespace, namespace_source = self._checked("namespace")
        return in_namespace(url, validate_namespace("" if namespace is None else namespace, namespace_source))

    def app(self) -> str | None:
        """Returns the setting ``app``, or None. Unlike ``settings``, it works before the application has named its
        database."""
        app, _ = self._given("app")
        return None if app is None else str(app)

    def celery(self) -> str | None:
        """Returns the setting ``celery``, or None. It works before the application has named its database."""
        celery, _ = self._given("celery")
        return None if celery is None else str(celery)

    def encryption_keys(self) -> tuple[str, ...]:
        """Returns the setting ``encryption_keys``. It works before the application has named its database. Raises
        SettingsError."""
        value, source = self._given("encryption_keys")
        if value != self._keys_given:
            self._keys = () if value is None else PARSERS["encryption_keys"](value, source)
            self._keys_given = value
        return self._keys

    def is_overridden(self, name: str) -> bool:
        """Returns whether this setting comes from a flag or the environment."""
        return self._given(name)[1] not in ("default", self._configured_by)

    def is_configured(self) -> bool:
        """Returns whether the application has given its settings, or a flag or the environment names the broker."""
        return self._base_dir is not None or self.is_overridden("broker")

    def awaits_database(self) -> bool:
        """Returns whether the broker is the database of an application that has not named it yet."""
        broker, _ = self._given("broker")
        return self.database is None and self.app() is not None and names_database(str(broker))

    def program(self) -> str:
        """Returns a name for this process: that of the application, or of the script if the settings name none."""
        if (app := self.app()) is not None:
            if app == DJANGO:
                return os.environ.get("DJANGO_SETTINGS_MODULE", DJANGO).partition(".")[0]
            return app
        script = Path(sys.argv[0] if sys.argv else "")
        if script.name == "__main__.py":
            return script.parent.name
        return script.name or "python"

    def publish_timeout(self) -> float:
        """Returns the setting ``publish_timeout``, 5 seconds by default. Unlike ``settings``, it imports nothing.
        Raises SettingsError."""
        value, source = self._given("publish_timeout")
        if value is None:
            return 5.0
        seconds = setting_in_seconds(value)
        if seconds is None or not 0 < seconds <= 3600:
            raise SettingsError(
                f"publish_timeout from {source} is {value!r}: give {DURATION_FORMS}, above 0 and up to an hour"
            )
        return seconds

    def url_of_database(self, broker: str) -> tuple[str, bool]:
        """Returns the URL for the broker ``database`` or ``database:NAME``, and whether that database has been given
        another name, as by a test runner. Raises SettingsError."""
        if self.database is None:
            raise SettingsError(
                'the broker "database" is that of a Django project, or the one passed to postroom.sqlalchemy.bind(); '
                f"without either, write postgresql://user@host/database. {NAME_THE_URL}"
            )
        return self.database.broker_url(broker.partition(":")[2])

    def _broker(self) -> tuple[str, str]:
        """Returns the setting ``broker`` and its source, which may be the parent process."""
        followed = self._followed()
        if followed and followed.broker and self._location() != followed.location:
            return followed.broker, "the parent process"
        value, source = self._given("broker")
        return as_text(DEFAULT_BROKER if value is None else value, "broker"), source

    def _url(self) -> str:
        """Returns the broker that this process uses, with an absolute path."""
        return broker_url(self._broker()[0], self._broker_folder())

    def _own_url(self) -> str:
        """Returns the broker that this process's own sources name, with an absolute path."""
        value, _ = self._given("broker")
        return broker_url(as_text(DEFAULT_BROKER if value is None else value, "broker"), self._broker_folder())

    def _broker_folder(self) -> str:
        """Returns the folder at which a relative path in the setting ``broker`` starts."""
        if self._lacks_base_dir():
            own_folders = (folder for folder in self._application_folders() if not is_library(folder))
            folder = next(own_folders, None)
            return self._current_folder() if folder is None else self._folder_in_use(folder)
        if self._base_dir and self._given("broker")[1] != "flag":
            return self._base_dir
        return self._current_folder()

    def _folder_in_use(self, folder: str) -> str:
        """Returns the application's folder, or its parent if only that has the broker's file. Release 0.11 put it
        there for an application that was imported as ``src.shop``."""
        parent_folder, name = os.path.split(folder)
        if name != SOURCE_FOLDER or self.existing_file(self._configured, folder):
            return folder
        return parent_folder if self.existing_file(self._configured, parent_folder) else folder

    def _other_folders(self) -> list[str]:
        folders = {self._current_folder()}
        for module, folder in self._declaring_modules.items():
            if folder:
                folders.update(other_folders_of_module(module))
        return sorted(folders)

    def _lacks_base_dir(self) -> bool:
        """Returns whether the broker is a relative path, and no setting or flag says where that starts."""
        value, source = self._given("broker")
        url = str(value or DEFAULT_BROKER)
        is_relative = url.startswith("sqlite:") and not url.startswith("sqlite:////")
        return is_relative and self._base_dir is None and source != "flag"

    def _application_folders(self) -> list[str]:
        """Returns the folders of the packages that declare queues or handlers. A script counts only if no package
        does, then the setting ``app``, and installed packages last."""
        declared = {module: folder for module, folder in self._declaring_modules.items() if folder}
        own = {module: folder for module, folder in declared.items() if not is_library(folder)}
        packages = {module: folder for module, folder in own.items() if module.__name__ not in _SCRIPT_NAMES}
        if own:
            return sorted(set((packages or own).values()))
        app = self.app()
        if app not in (None, DJANGO) and (folder := folder_of_app(str(app))):
            return [folder]
        return sorted(set(declared.values()))

    def _check_application_folders(self) -> None:
        folders = self._application_folders()
        advice = "Name the broker with an absolute path, in POSTROOM_BROKER or in configure(broker=…)"
        if folders and is_library(folders[0]):
            raise SettingsError(
                f"the broker's file cannot be beside the jobs, which are installed in {folders[0]}. {advice}"
            )
        if len(folders) > 1:
            raise SettingsError(
                f"the broker's file belongs beside the jobs, but they are in {' and '.join(folders)}. {advice}"
            )

    def _is_closed_to_tests(self, location: str) -> bool:
        """Returns whether a test run is under way, and its configuration does not name the broker at ``location``."""
        if location.startswith("memory:") or self._is_named_by_tests(location):
            return False
        return suites.is_test_run() or os.environ.get(suites.REAL_BROKER) == location

    def _is_named_by_tests(self, location: str) -> bool:
        _, source = self._given("broker")
        if source in ("flag", OVERRIDDEN_BROKER) or (self._is_from_test and source == self._configured_by):
            return True
        allowed = os.environ.get(suites.ALLOWED_BROKER, "").strip()
        if allowed.endswith("*"):
            return self._url().startswith(allowed.removesuffix("*"))
        return bool(allowed) and location in (allowed, self._location(broker_url(allowed, self._broker_folder())))

    def _tell_children_of_test(self) -> None:
        location = self._location(self._url())
        if self._is_closed_to_tests(location):
            os.environ[suites.REAL_BROKER] = location
        elif os.environ.get(suites.REAL_BROKER) == location:
            del os.environ[suites.REAL_BROKER]

    def _location(self, broker: str | None = None) -> str:
        """Returns a text without passwords that is the same in all processes that use the same broker. By default it
        describes the broker that this process's own sources name."""
        url = broker or self._own_url()
        namespace = str(self._given("namespace")[0] or "")
        if names_database(url):
            project = os.environ.get("DJANGO_SETTINGS_MODULE", "the application")
            return f'"{url}" of {project}' + (f" in the namespace {namespace}" if namespace else "")
        url = in_namespace(url, namespace)
        if url.startswith("sqlite:///"):
            return "sqlite:///" + os.path.realpath(url.removeprefix("sqlite:///"))
        return parent.without_password(url)

    def _current_folder(self) -> str:
        return self._folder or os.getcwd()  # noqa: PTH109

    def _configured_location(self) -> tuple[str, str] | None:
        """Returns the folder of the application's settings, and the broker's location without the command's flags.
        Returns None if the application has given no settings."""
        if self._base_dir is None:
            return None
        without_flags = copy.copy(self)
        without_flags._flags = {}
        return self._base_dir, without_flags._location()

    def _followed(self) -> parent.Parent | None:
        """Returns the parent process, if this one should use its broker."""
        inherited = parent.inherited()
        if inherited is None or self._flags.get("broker") is not None:
            return None
        return inherited if inherited.has_same_application(self.app(), self._configured_location()) else None

    def _as_parent(self) -> parent.Parent | None:
        """Returns the description of this process's broker for its children, or None if it has nothing to add to what
        its own parent has said."""
        _, source = self._given("broker")
        followed = self._followed()
        if self._base_dir is None and self._folder is None and source != "flag":
            return None
        url = self._own_url()
        location = self._location()
        configured = self._configured_location()
        if followed and (configured is None or followed.location != location):
            return None
        is_passed_on = (source == "flag" or configured is None) and parent.without_password(url) == url
        return parent.Parent(
            location=location,
            source=source,
            broker=url if is_passed_on else None,
            app=self.app(),
            variables=parent.variables(),
            configured_by=self._configured_by,
            overridden=[configured] if configured and source == "flag" else [],
            replaced=list(self._replaced),
        )

    def _note_replacement(self, settings: Mapping[str, object], source: str) -> None:
        """Remembers the folder and broker location of the settings that are about to be replaced. Raises
        SettingsError if the new ones omit a setting that is in effect, unless a test replaces them."""
        omitted_names = [
            name for name in self._configured if name not in settings and self._given(name)[1] == self._configured_by
        ]
        if omitted_names and not suites.is_test_run():
            raise SettingsError(
                f"{source} would replace all settings of the earlier {self._configured_by}, and lacks "
                f"{', '.join(omitted_names)}: give all settings in one place"
            )
        with suppress(SettingsError):
            previous_location = self._configured_location()
            if previous_location and previous_location not in self._replaced:
                self._replaced = (*self._replaced, previous_location)[:MAX_REPLACED]

    def _check_django_settings(self) -> None:
        """Raises SettingsError if Django has not been set up, and its settings name another broker than the default.

        The module is read without Django, because loading its settings changes the time zone of the process."""
        name = os.environ.get("DJANGO_SETTINGS_MODULE")
        if not name:
            return
        advice = "Call django.setup() first. If the default broker is intended, name it in POSTROOM_BROKER"
        try:
            module = import_module(name)
        except Exception as error:
            if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
                return  # this program is not part of that project
            raise SettingsError(f"{name} may name the broker, but importing it raises {error!r}. {advice}") from error
        if not any(str(app).startswith("postroom.django") for app in getattr(module, "INSTALLED_APPS", ())):
            return
        project = Configuration()
        project._configured = {key.lower(): value for key, value in getattr(module, "POSTROOM", {}).items()}
        project._base_dir = str(getattr(module, "BASE_DIR", None) or folder_of_settings(module))
        if project._location() != self._location():
            raise SettingsError(
                f"this process would use the broker {self._location()}, but the Django project of {name} uses "
                f"{project._location()}. {advice}"
            )

    def _checked(self, name: str) -> tuple[object, str]:
        """Works like ``_given``, but raises SettingsError if more than the value was pasted."""
        value, source = self._given(name)
        if isinstance(value, str) and name not in ("live_secret", "release"):  # Any text is valid for these.
            check_bare(value, f"{name} from {source}")
        return value, source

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
            yield os.environ.get("POSTROOM_CELERY", "").partition(":")[0], "environment (POSTROOM_CELERY)"
        if name == "release":
            for variable in RELEASE_VARIABLES:
                yield os.environ.get(variable), f"environment ({variable})"


def _parsed(name: str, value: object, source: str) -> Any:
    return PARSERS[name](value, source) if name in PARSERS else str(value)


def _cleaned(name: str, value: object) -> object:
    """Returns the value of the setting ``name`` without surrounding white space, also in its items."""
    if isinstance(value, os.PathLike) and name == "secrets":
        value = os.fspath(value)
    if isinstance(value, str):
        return strip_invisible(value)
    if isinstance(value, list | tuple) and name == "live_origins":
        return [_cleaned(name, item) for item in value]
    if isinstance(value, Mapping):
        return {key: strip_invisible(item) if isinstance(item, str) else item for key, item in value.items()}
    return value
