"""The project's own database as the broker: ``BROKER = "database"``, or ``"database:ALIAS"``.

Its settings give the broker's URL. While tests run, that is the URL of their database. The test runner deletes and
copies it, which PostgreSQL refuses as long as anybody else is connected.
"""

import re
import sys
from collections.abc import Mapping
from functools import lru_cache
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlencode

from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import NO_DB_ALIAS
from django.db.backends.base.creation import TEST_DATABASE_PREFIX

from postroom.base.databases.connections import ConnectionTarget
from postroom.base.system.suites import is_test_run
from postroom.base.system.windows import IS_WINDOWS
from postroom.base.url import in_namespace
from postroom.errors import BrokerError, SettingsError
from postroom.extend import Transactions, current, new_broker, settings

if TYPE_CHECKING:
    from postroom.extend import Broker

_ADVICE_BY_VENDOR: Final = {
    "sqlite": 'write "sqlite:///postroom.db", which is a file of its own',
    "mysql": 'write "amqp://user@host/vhost" for RabbitMQ, or "sqlite:///postroom.db" if there is one machine',
}

_OMITTED_OPTIONS: Final = ("cursor_factory", "context", "prepare_threshold", "client_encoding")
"""Options that are the driver's, or that the broker sets itself."""

_names: dict[str, str] = {}
"""The name of each database when the project was loaded. A test runner changes it."""

_broker_locations: dict[str, tuple[str, ...]] = {}
"""By alias: the name, host and port of the database that is the broker."""

_other_brokers: dict[ConnectionTarget, Broker] = {}
"""Brokers for connections of that alias that lead to other databases."""

_MAX_OTHER_BROKERS: Final = 16


def remember_names() -> None:
    """Records the configured name of each database. Call it before a test runner changes the names."""
    _names.update((alias, str(database["NAME"])) for alias, database in connections.settings.items())


def url_of(using: str) -> tuple[str, bool]:
    """Returns the broker URL of the database with the alias ``using``, or of the default one, and whether it has been
    renamed, as in tests. Notes its location for ``follow``. Raises SettingsError if it is unknown or not
    PostgreSQL."""
    alias = using or DEFAULT_DB_ALIAS
    if alias not in connections:
        raise SettingsError(
            f'the broker "database:{alias}" names no database of DATABASES; there are {", ".join(connections)}'
        )
    connection: Any = connections[alias]
    if connection.vendor != "postgresql":
        advice = _ADVICE_BY_VENDOR.get(connection.vendor, _ADVICE_BY_VENDOR["mysql"])
        raise SettingsError(
            f'the broker "database" must be PostgreSQL, and DATABASES[{alias!r}] is {connection.display_name}: '
            f"{advice}. If this database is only for tests, give them PostroomMixin or the fixture postroom"
        )
    name = str(connection.settings_dict["NAME"])
    _broker_locations[alias] = _get_location(alias)
    return _url(connection, {}), name != _names.get(alias, name)


def _get_location(alias: str) -> tuple[str, ...]:
    return tuple(str(connections.settings[alias][key]) for key in ("NAME", "HOST", "PORT"))


def _url(connection: Any, overrides: Mapping[str, Any]) -> str:
    parameters = {**connection.get_connection_params(), **overrides}
    role = connection.settings_dict["OPTIONS"].get("assume_role")
    # The parameters that have no place of their own in the URL become its query.
    remaining = {
        name: str(int(value) if isinstance(value, bool) else value)
        for name, value in parameters.items()
        if name not in _OMITTED_OPTIONS and value is not None and not callable(value)
    }
    if role:
        escaped = role.replace("\\", r"\\").replace(" ", r"\ ")
        remaining["options"] = f"{remaining.get('options', '')} -c role={escaped}".strip()
    login = quote(remaining.pop("user", ""), safe="")
    if "password" in remaining:
        login += ":" + quote(remaining.pop("password"), safe="")
    address = ""
    if remaining.get("host", "/").replace("-", "").replace(".", "").isalnum():  # no socket, no list of hosts
        address = remaining.pop("host")
        if "port" in remaining:
            address += ":" + remaining.pop("port")
    database = quote(remaining.pop("dbname", ""), safe="")
    options = f"?{urlencode(remaining, quote_via=quote)}" if remaining else ""
    return f"postgresql://{login}{'@' if login else ''}{address}/{database}{options}"


def when_connected(connection: Any, **kwargs: Any) -> None:
    """Calls ``follow`` on ``connection_created``, the first sign that a test runner has given an alias another
    database. For the connection that creates, copies or drops a database, disconnects the brokers instead."""
    if connection.alias == NO_DB_ALIAS:
        _close_other_brokers()
        if _broker_locations:
            current().disconnect()  # with this connection a database is made, copied or deleted
    else:
        follow()


def follow() -> None:
    """Makes the runtime read its settings again if the broker's alias now has another name, host or port, so that the
    broker follows a test runner or a tenant to the new database."""
    for used_alias, location in list(_broker_locations.items()):
        if _get_location(used_alias) != location:
            _broker_locations.clear()
            current().configuration.override({})  # tells that settings have changed


def transactions_for(its_alias: str, place: ConnectionTarget) -> Transactions | None:
    """Returns the publisher for transactions on this connection. A connection of the broker's alias always publishes
    to its own database, even if a thread has settings of its own, or they have changed since it was opened."""
    transactions = current().transactions()
    if transactions is None or its_alias != _alias_for(current().configuration.version) or transactions.is_at(place):
        return transactions
    broker = _other_brokers.get(place)
    if broker is None:
        if len(_other_brokers) >= _MAX_OTHER_BROKERS:
            _close_other_brokers()
        broker = _other_brokers.setdefault(place, _broker_at(its_alias, place))
    return broker.transactions


def _broker_at(database_alias: str, place: ConnectionTarget) -> Broker:
    namespace = settings().namespace or ""

    def url() -> str:
        location = {"host": place.host, "port": place.port, "dbname": place.database}
        return in_namespace(_url(connections[database_alias], location), namespace)

    return new_broker(url(), current_url=url)


def _close_other_brokers() -> None:
    for place in list(_other_brokers):
        if (broker := _other_brokers.pop(place, None)) is not None:
            broker.close()


@lru_cache(1)
def _alias_for(version: int) -> str | None:
    """Caches ``alias`` for one version of the settings. Reading them is too slow for every publish."""
    return alias()


def alias() -> str | None:
    """Returns the alias of the database that is the broker, or None."""
    try:
        database = settings().database
    except SettingsError:
        return None  # a system check reports it
    if database is None:
        return None
    return database.partition(":")[2] or DEFAULT_DB_ALIAS


def make_tables(using: str, **kwargs: Any) -> None:
    """Creates the broker's tables after ``migrate``, if ``using`` is the broker's database. After ``flush``, which
    sends ``post_migrate`` too, and in a test database, it also empties the queues.
    On Windows it does nothing: the broker creates its tables when it is first used elsewhere."""
    if using != alias() or IS_WINDOWS:
        return
    broker = new_broker(settings().broker)
    try:
        queues = broker.queues()  # the first use makes them
        if _is_flushed(using) or _is_test_database(using):
            _empty(broker, queues)
    except BrokerError as error:
        raise CommandError(str(error)) from error
    finally:
        broker.close()


def _is_flushed(using: str) -> bool:
    """Returns whether ``flush`` has sent the signal. Its arguments do not tell, because scripts send it too. The
    schema of one tenant does not count, because the queues have the jobs of all."""
    if getattr(connections[using], "schema_name", "public") != "public":
        return False
    callers = (frame.f_globals.get("__name__") for frame, _ in walk_stack(sys._getframe()))
    return "django.core.management.commands.flush" in callers


def _is_test_database(using: str) -> bool:
    """Returns whether a running test runner has created or cloned this database. A changed name alone does not prove
    that, because multi-tenant scripts change it too."""
    database = connections[using].settings_dict
    name = str(database["NAME"])
    configured = _names.get(using)
    if not is_test_run() or configured is None or name == configured:
        return False
    for_tests = database["TEST"]["NAME"] or TEST_DATABASE_PREFIX + configured
    return re.fullmatch(rf"{re.escape(for_tests)}(_\d+)?", name) is not None


def _empty(broker: Broker, queues: list[str]) -> None:
    for queue, figures in broker.all_figures(queues).items():
        if isinstance(figures, BrokerError):
            raise figures
        if figures.ready or figures.delayed:
            broker.purge(queue)
        if figures.dead:
            broker.purge_dead(queue)
