"""The runtime of this process. ``postroom/__init__.py`` assembles it, and tests swap it as a whole."""

import copy
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from threading import TIMEOUT_MAX
from typing import TYPE_CHECKING, Any, Final

from postroom.base.settings import SETTINGS, TEST_BROKER, Settings
from postroom.base.system import suites
from postroom.base.system.durations import Duration
from postroom.base.system.libraries import imported
from postroom.base.system.threads import call_with_timeout
from postroom.base.url import PydanticURL, SQLAlchemyURL
from postroom.base.wire.message import Message
from postroom.brokers import connect as brokers
from postroom.brokers.transactions import Transactions
from postroom.errors import NotPublished, SettingsError

from .configuration import Configuration
from .database import ApplicationDatabase, TestRelay
from .extension import Extension
from .extensions import Extensions
from .lazy_imports import LazyImports
from .registry import Registry
from .variables import refuse_misspelled
from .workers import Workers
lazy from .former_files import refuse_if_in_use

if TYPE_CHECKING:
    from postroom.brokers.base import Broker

IMPORT_TIMEOUT: Final = 60.0
"""Seconds that the first publish waits for the broker's modules, if ``publish_timeout`` is shorter. It is far more
than a slow machine needs, because it only has to end a deadlock: a signal handler may publish while the thread that
it has interrupted holds the lock of one of these modules."""

CHILD_OF_A_TEST: Final = (
    "a child process of a test cannot enqueue, because the test's queues exist only in the memory of the test's own "
    "process: run this code in that process, or name a broker for the child in POSTROOM_BROKER and start it as a "
    "subprocess. The same applies to a replayed job"
)


class Runtime:
    """Holds a process's settings, declarations, extensions and broker. The broker is created from the settings when
    it is first needed.

    ``clock`` tells handlers the time, in seconds since the epoch. ``test_relay`` is set only in a test, where no
    relay runs, and only the outbox and the ORM adapters read it. Other code asks ``workers``, which a test replaces.
    A flow calls ``before_checkpoint`` with the name of a step whose function has returned. A test replaces that too,
    to simulate a crash there. ``postroom move`` clears ``checks_former_files``, because it empties them.
    """

    def __init__(
        self,
        configuration: Configuration,
        registry: Registry,
        extensions: Extensions,
        clock: Callable[[], float] = time.time,
        test_relay: TestRelay | None = None,
        workers: Workers | None = None,
    ) -> None:
        self.configuration = configuration
        self.registry = registry
        self.extensions = extensions
        self.lazy_imports = LazyImports(registry.handler_packages, self._knows_broker)
        self.clock = clock
        self.test_relay = test_relay
        self.workers = workers or Workers()
        self.before_checkpoint: Callable[[str], None] = lambda step: None
        self.checks_former_files = True
        self.runs_jobs = test_relay is not None  # An executor sets it too.
        self._brokers: dict[int, tuple[Broker, float]] = {}  # by the version of the configuration
        self._without_transactions = -1  # the version for which ``transactions`` has found none
        self._outbox_checked = -1  # the version for which ``check_outbox`` has passed
        self._namespace = -1, ""  # with the version for which it was read
        self._last_change = 0.0

    @property
    def database(self) -> ApplicationDatabase | None:
        """The application's database, if a framework has provided one."""
        return self.configuration.database

    def copy(self) -> Runtime:
        """Returns a runtime in the same state, whose settings, declarations and extensions change independently."""
        return Runtime(
            configuration=copy.copy(self.configuration),
            registry=self.registry.copy(),
            extensions=self.extensions.copy(),
            clock=self.clock,
            test_relay=self.test_relay,
            workers=self.workers,
        )

    def namespace(self) -> str:
        """Returns the namespace of this process, which is empty by default. Raises SettingsError."""
        version, namespace = self._namespace
        if version != self.configuration.version:
            version, namespace = self._namespace = self.configuration.version, self.configuration.namespace()
        return namespace

    def broker_for(self, messages: Sequence[Message]) -> tuple[Broker, float]:
        """Returns the broker, and the seconds that a publish may take. Raises SettingsError, and NotPublished if the
        broker cannot be created in time for these messages."""
        return self._brokers.get(self.configuration.version) or self._create_broker(messages)

    def in_transaction(self) -> bool:
        """Returns whether the application's database has a transaction open, which a publish would join."""
        return self.database is not None and self.database.in_transaction()

    def transactions(self) -> Transactions | None:
        """Returns the broker's ``Transactions``, which publishes inside the application's transactions without an
        outbox. Returns None if the broker cannot do that, or if a test must not use it."""
        version = self.configuration.version
        entry = self._brokers.get(version)
        if entry is None and version != self._without_transactions:
            with suppress(SettingsError):  # it is raised when the outbox is emptied
                if brokers.may_join_transactions(self.configuration.settings().broker):
                    entry = self.broker_for(())
        if entry is None:
            self._without_transactions = version
            return None
        return entry[0].transactions

    def check_broker(self) -> None:
        """Raises SettingsError if this process must not use the broker of its settings, or if jobs would be stranded
        because it does."""
        settings = self.configuration.settings()
        refuse_misspelled(settings)
        self.configuration.refuse_test()
        self.configuration.check_broker()
        for file in self.configuration.former_files() if self.checks_former_files else ():
            refuse_if_in_use(file, self.registry.queues, settings.shown("broker"))

    def check_outbox(self) -> None:
        """Raises SettingsError if a test would fill an outbox whose jobs are meant for the real broker. The
        migrations of Django's test database may do so, because no relay empties its outbox."""
        version = self.configuration.version
        if self.test_relay is not None or version == self._outbox_checked:
            return
        if not suites.is_creating_test_database():
            if self._inherits_test():
                raise SettingsError(CHILD_OF_A_TEST)
            self.configuration.refuse_test()
            self._outbox_checked = version

    def time_of_change(self) -> float:
        """Returns the time for a change of limits. The latest change wins, so each result is later than the one
        before, even if the clock is frozen or set back."""
        self._last_change = max(self.clock(), self._last_change + 1e-6)
        return self._last_change

    def disconnect(self) -> None:
        """Closes all connections of this runtime's broker. Its next use connects again."""
        for cached_broker, _ in list(self._brokers.values()):
            cached_broker.close()

    def _knows_broker(self) -> bool:
        return self.runs_jobs or self.configuration.is_configured()

    def _inherits_test(self) -> bool:
        """Returns whether this is a child process of a test or of a replay, without a broker of its own."""
        has_variable = self.test_relay is None and os.environ.get("POSTROOM_BROKER") == TEST_BROKER
        return has_variable and self.configuration.settings().broker == TEST_BROKER

    def _create_broker(self, messages: Sequence[Message]) -> tuple[Broker, float]:
        self.lazy_imports.resolve_for_publisher()
        version = self.configuration.version
        timeout = self.configuration.publish_timeout()
        if self._inherits_test():
            if messages:
                raise SettingsError(CHILD_OF_A_TEST)
            return self._checked_broker(), timeout  # it is not kept, so that a later publish is refused too
        seconds = max(timeout, IMPORT_TIMEOUT)
        try:
            # This imports modules. A signal handler that interrupted that, and published, would find half of a
            # module.
            entry = (
                call_with_timeout(self._checked_broker, "postroom-imports", seconds if messages else TIMEOUT_MAX),
                timeout,
            )
        except TimeoutError:
            raise NotPublished(
                f"{len(messages)} jobs not enqueued: Postroom could not import the broker's modules within "
                f"{seconds:g} s. Either this machine is overloaded, or a signal handler enqueues while it "
                "interrupts an import: try again later",
                [message.id for message in messages],
            ) from None
        # There is no lock, because a signal handler may publish right here. A second broker has opened nothing yet.
        entry = self._brokers.setdefault(version, entry)
        for old_version in [cached_version for cached_version in list(self._brokers) if cached_version < version]:
            old_entry = self._brokers.pop(old_version, None)
            if old_entry is not None:
                old_entry[0].close()
        return entry

    def _checked_broker(self) -> Broker:
        patcher = imported("eventlet.patcher")
        if patcher is not None and patcher.is_monkey_patched("thread"):
            raise SettingsError(
                "eventlet has replaced Python's threads, and Postroom cannot enqueue without them: use gevent or "
                "threads"
            )
        self.check_broker()
        settings = self.configuration.settings()
        created = new_broker(settings.broker, settings.secrets, settings.management, environment=settings.environment)
        for extension in self.extensions.select(Extension.on_connect):
            extension.on_connect(settings, created)
        return created


_current: Runtime


def start_runtime(runtime: Runtime) -> None:
    """Sets the runtime of the process, and leaves any previous one connected."""
    global _current
    _current = runtime


def swap(runtime: Runtime) -> Runtime:
    """Replaces the runtime for all threads. Disconnects the previous one, and returns it."""
    previous = _current
    start_runtime(runtime)
    runtime.configuration.tell_children()
    previous.disconnect()
    return previous


def current() -> Runtime:
    """Returns the runtime of this process."""
    return _current


def broker() -> Broker:
    """Returns the current broker, which connects when it is first used. Raises SettingsError."""
    return _current.broker_for(())[0]


def new_broker(
    url: str,
    secrets: str | None = None,
    management: str | None = None,
    current_url: Callable[[], str] | None = None,
    environment: str | None = None,
) -> Broker:
    """Returns a new broker object, which the caller closes. The arguments are those of ``brokers.connect``."""
    configuration = _current.configuration
    return brokers.connect(
        url,
        secrets,
        management,
        current_url or (lambda: configuration.settings().broker),
        program=configuration.program(),
        publish_timeout=configuration.publish_timeout(),
        has_database=configuration.database is not None,
        environment=environment,
    )


def settings() -> Settings:
    """Returns the current settings. Raises SettingsError if one of them is malformed."""
    return _current.configuration.settings()


def setting(name: str) -> Any:
    """Returns one setting, as ``Configuration.setting`` does."""
    return _current.configuration.setting(name)


def settings_without_broker() -> Settings:
    """Returns the current settings for code that does not use the broker. ``broker`` is left as it was given, and
    need not be usable. Raises SettingsError if another setting is malformed."""
    return _current.configuration.settings_without_broker()


def publish_timeout() -> float:
    """Returns the setting ``publish_timeout``, without importing anything. Raises SettingsError."""
    return _current.configuration.publish_timeout()


def override(**flags: object) -> None:
    """Applies a command's flags, which override all other sources of settings. The value None removes one."""
    _current.configuration.override(flags)


def configure(
    *,
    broker: str | SQLAlchemyURL | PydanticURL | None = None,
    secrets: str | os.PathLike[str] | None = None,
    app: str | None = None,
    publish_timeout: Duration | None = None,
    management: str | None = None,
    outbox: str | None = None,
    programs: Mapping[str, str | Sequence[str]] | None = None,
    live_secret: str | None = None,
    live_url: str | None = None,
    live_origins: Sequence[str] | None = None,
    alerts: str | None = None,
    dashboard_url: str | None = None,
    namespace: str | None = None,
    environment: str | None = None,
    celery: str | None = None,
    release: str | None = None,
    history: str | None = None,
    history_days: Duration | None = None,
    history_size: int | str | None = None,
    keep_details: str | None = None,
    encryption_keys: str | Sequence[str] | None = None,
    base_dir: str | os.PathLike[str] | None = None,
) -> None:
    """Sets the settings of an application that does not use Django. Call it once, where the application is imported:
    a second call replaces all settings of the first, and raises ``SettingsError`` if it omits one, except in a test.

    ``broker`` may be the application's own URL for PostgreSQL, also as ``engine.url`` or pydantic's ``PostgresDsn``.

    Args:
        broker: A URL, ``sqlite:///postroom.db`` by default.
        secrets: An INI file whose section ``[secrets]`` has ``rabbitmq_password`` or ``postgresql_password``, or a
            file that is the password in one line.
        app: The module that commands import to find your jobs.
        publish_timeout: How long an enqueue waits for the broker, 5 seconds by default.
        management: The URL of RabbitMQ's management API, which tells commands more than AMQP does.
        outbox: The function that connects to the database of the outbox, ``"shop.database:connect"``, for
            ``postroom relay``.
        programs: What ``postroom run`` starts beside the workers: ``{"web": "python manage.py runserver"}``.
        live_secret: Signs the tokens of browsers that receive live events.
        live_url: Where browsers find the live server, ``"/live/"`` by default. ``":8001/live/"`` is a port of the
            page's own host.
        live_origins: Other sites whose pages may connect to the live server.
        alerts: A webhook, or a mail server and an address, to which alerts are sent.
        dashboard_url: The dashboard's public address, to which alerts link.
        namespace: Gives the project names of its own in a broker that it shares with others.
        environment: A name such as ``"production"``. Jobs that were stored under another name are held back.
        celery: The Celery application whose tasks Postroom runs, ``"shop.celery:app"``.
        release: The version of the application, which the history and the charts show.
        history: ``"off"``, or the URL of an SQLite file or a PostgreSQL database for the history of attempts, if that
            is not to be in the broker.
        history_days: How far the history reaches back, 7 days by default. A number counts in days.
        history_size: The history's size limit, ``"1GB"`` by default.
        keep_details: By default, or with ``"nothing"``, the history stores no arguments. With ``"ids"``, it stores
            integers, UUIDs and keys. ``"failures"`` adds all arguments and the log of each failed attempt. ``"all"``
            does so for every attempt. A job's own ``keep_details`` overrides this.
        encryption_keys: The Fernet keys for the secrets in arguments and results. The first one encrypts.
        base_dir: Where relative paths start, by default the folder of the module that calls this.
    """
    given = {name: value for name, value in locals().items() if name in SETTINGS and value is not None}
    caller = sys._getframe(1).f_code.co_filename
    if base_dir is None:
        base_dir = Path(caller).resolve().parent
    _current.configuration.use(given, base_dir, "configure()", is_from_test=suites.is_test_file(caller))
