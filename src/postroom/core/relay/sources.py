"""Finds the application's databases that have an outbox, and opens them."""

import importlib
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from postroom.core.outbox.database import OutboxDatabase
from postroom.core.runtime.runtime import current, settings
from postroom.errors import SettingsError


class OutboxSource(Struct, frozen=True):
    """A database with an outbox. ``open`` returns a new connection for the calling thread, or raises OutboxError.
    ``used`` is False if the database is the broker too, so that its outbox can have only old rows. ``make`` is the
    command that creates its tables. ``file`` is that of an SQLite database, if it is known."""

    name: str
    open: Callable[[], OutboxDatabase]
    used: bool = True
    make: str = "postroom relay --create-tables"
    file: Path | None = None


def sources() -> list[OutboxSource]:
    """Returns the framework's outboxes, and that of the setting ``outbox``. Raises SettingsError."""
    setting = settings().outbox
    database = current().database
    framework_sources = [] if database is None else database.outboxes()
    if setting is None:
        return list(framework_sources)
    return [*framework_sources, _of_setting(setting)]


def relayed_sources() -> list[OutboxSource]:
    """Returns the outboxes in which committed events may wait for a relay. A test has none."""
    return sources() if current().test_relay is None else []


def publish_unrelayed() -> None:
    """Publishes the committed events that no relay will forward. Only a test has such events."""
    if (test_relay := current().test_relay) is not None:
        test_relay.commit()


def _of_setting(setting: str) -> OutboxSource:
    module, colon, function = setting.partition(":")
    if not (colon and function.isidentifier()):
        raise SettingsError(f"the setting outbox is {setting!r}: write module:function, which opens a connection")
    try:
        connect = getattr(importlib.import_module(module), function)
    except (ImportError, AttributeError) as error:
        raise SettingsError(f"the setting outbox is {setting!r}: {error}") from error

    return OutboxSource(setting, lambda: OutboxDatabase.open(setting, connect))
