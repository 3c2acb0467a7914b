"""Adopts or discards the work that a copy of a database holds back. ``base.databases.origin`` has the rule."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

from postroom.base.databases import old_data
from postroom.base.databases.origin import Execute, Store, application_store
from postroom.base.databases.tables import MissingTables
from postroom.brokers.base import Broker
from postroom.core.relay.sources import relayed_sources
from postroom.core.runtime.runtime import setting
from postroom.errors import BrokerError


def describe_held_back(store: Store, execute: Execute) -> str:
    """Says what a store holds back and what to do, or returns an empty string."""
    if reason := store.describe_copy(execute, setting("environment")):
        return reason
    return old_data.DESCRIPTION if _count_set_aside(store, execute) else ""


def refuses_workers(broker: Broker) -> bool:
    """Returns whether the broker is known to be a copy, or to be restored, so that its workers wait unseen."""
    if broker.store is None:
        return False
    with suppress(BrokerError), broker.executing() as execute:
        return bool(broker.store.describe_copy(execute, setting("environment")))
    return False


def has_work_set_aside(broker: Broker) -> bool:
    """Returns whether release 0.11 has moved work to where no search finds it. Raises BrokerError and OutboxError."""
    with _open_stores(broker) as stores:
        return any(_count_set_aside(store, execute) for store, execute in stores)


def count_held_back(broker: Broker) -> dict[str, int]:
    """Returns the number of each kind of work that the broker and the application's databases hold back. Raises
    BrokerError, also if one of them cannot be adopted now, and OutboxError."""
    counts: Counter[str] = Counter()
    with _open_stores(broker) as stores:
        for store, execute in stores:
            counts.update(store.count_inherited(execute, setting("environment")))
            counts.update(_count_set_aside(store, execute))
    return counts


def release_held_back(broker: Broker, *, discard: bool) -> None:
    """Adopts or discards that work. Call it again if it raises BrokerError or OutboxError."""
    with _open_stores(broker, changes=True) as stores:
        for store, execute in stores:
            if store.vendor == "postgresql":
                old_data.release_held_back(execute, store.results, discard=discard)
            store.adopt(execute, setting("environment"), discard=discard)


def _count_set_aside(store: Store, execute: Execute) -> dict[str, int]:
    return old_data.count_held_back(execute, store.results) if store.vendor == "postgresql" else {}


@contextmanager
def _open_stores(broker: Broker, *, changes: bool = False) -> Iterator[list[tuple[Store, Execute]]]:
    """Yields the broker's store first, so that a relay forwards nothing into work that is about to be discarded."""
    with ExitStack() as stack:
        stores = []
        if broker.store is not None:
            stores.append((broker.store, stack.enter_context(broker.executing(changes=changes))))
        for source in relayed_sources():
            with suppress(MissingTables):
                database = stack.enter_context(closing(source.open()))
                if database.writable():
                    stores.append((application_store(database.dialect.vendor), database.do))
        yield stores
