"""Adopts or discards the work that is held back in a copied database. ``base.databases.origin`` holds it back."""

from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress

from postroom.base.databases.origin import application_store
from postroom.base.databases.tables import MissingTables
from postroom.brokers.base import Broker
from postroom.core.outbox.database import OutboxDatabase
from postroom.core.relay.sources import relayed_sources


def is_anything_held_back(broker: Broker) -> bool:
    """Looks in the broker and in the application's databases. Raises BrokerError and OutboxError."""
    return bool(broker.describe_held_back()) or any(database.describe_held_back() for database in _databases())


def release_held_back(broker: Broker, *, discard: bool) -> dict[str, int]:
    """Adopts or discards the work in the broker and in the application's databases, and returns the number of each
    kind. Call it again if it raises BrokerError or OutboxError."""
    counts = Counter(broker.release_held_back(discard=discard))
    for database in _databases():
        database.check_origin()
        if database.describe_held_back():
            counts.update(application_store().release(database.do, discard=discard))
    return counts


def _databases() -> Iterator[OutboxDatabase]:
    """Opens those of the application's databases that can hold work back."""
    for source in relayed_sources():
        if source.file is None:
            with suppress(MissingTables), closing(source.open()) as database:
                if database.dialect.vendor == "postgresql" and database.writable():
                    yield database
