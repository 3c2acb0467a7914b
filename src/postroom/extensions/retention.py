"""Names the stores from which a worker's housekeeping deletes expired results and old ids of the inbox."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any

from postroom.base.databases.batches import Batches
from postroom.base.databases.tables import MissingTables
from postroom.extend import Broker, Chore, Extension, OutboxDatabase, OutboxSource, current

from .inbox.cleanup import delete_old_ids
from .results.application_table import translate_statement
from .results.cleanup import delete_expired


class Retention(Extension):
    """Each store is cleaned as a whole, so the cost does not depend on the declared queues."""

    def cleanups(self, broker: Broker) -> Iterator[tuple[str, Chore]]:
        if broker.results is not None:
            yield "deleting expired results", partial(delete_expired, broker.results)
        database = current().database
        for source in () if database is None else database.outboxes():
            yield f"deleting old ids in database {source.name!r}", partial(_within, source, _delete_old_ids)
            yield f"deleting expired results in database {source.name!r}", partial(_within, source, _delete_results)


def _within(source: OutboxSource, clean_up: Callable[[OutboxDatabase], Batches]) -> Batches:
    """Cleans one of the application's databases, unless it is read-only or lacks the table."""
    with suppress(MissingTables), closing(source.open()) as database:
        if database.writable():
            yield from clean_up(database)


def _delete_old_ids(database: OutboxDatabase) -> Batches:
    return delete_old_ids(database.dialect.vendor, database.execute)


def _delete_results(database: OutboxDatabase) -> Batches:
    def table(statement: str, values: Sequence[Any], changes: bool) -> Any:
        return database.execute(translate_statement(database.dialect.vendor, statement), values, changes=changes)

    return delete_expired(table)
