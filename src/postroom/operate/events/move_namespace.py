"""Moves what a former namespace has stored in the application's databases to the present one."""

from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import PurePath
from typing import Any

from postroom.base.databases.namespaces import add_prefix
from postroom.base.databases.tables import MissingTables
from postroom.base.url import namespace_of
from postroom.base.wire.reserved_names import CELERY_PREFIX, CELERY_RESULTS, CONTROLS, SCHEDULES
from postroom.core.outbox.database import OutboxDatabase
from postroom.core.relay.sources import sources
from postroom.core.runtime.runtime import current
from postroom.extensions.inbox.inbox import queue_key
from postroom.extensions.results.application_table import translate_statement
from postroom.extensions.results.namespaces import find_prefix, move_inbox, move_results
from postroom.extensions.results.schedule_rows import SCHEDULE_QUEUES


def move_stored_rows(source_url: str, queue: str) -> None:
    """Moves a queue's results, its records of ``once`` and its rows of the outbox, if the broker at ``source_url``
    has another namespace than this process. Raises OutboxError."""
    source = _namespace_of_broker(source_url)
    if source == current().namespace():
        return
    for outbox in sources():
        with suppress(MissingTables), closing(outbox.open()) as database:
            if database.writable():
                with suppress(MissingTables):
                    _move_records(database, source, queue)
                database.take_over(source, CONTROLS)
                database.take_over(source, queue)


def _namespace_of_broker(url: str) -> str:
    if url.startswith("sqlite:"):  # The namespace is in the file's name, as in postroom.shop.db.
        return PurePath(PurePath(url).stem).suffix.removeprefix(".")
    return namespace_of(url)


def _move_records(database: OutboxDatabase, source: str, queue: str) -> None:
    def table(statement: str, values: Sequence[Any], changes: bool) -> Any:
        return database.execute(translate_statement(database.dialect.vendor, statement), values, changes=changes)

    old_prefix, _ = find_prefix(table, source)
    new_prefix, _ = find_prefix(table, current().namespace())
    if old_prefix == new_prefix:
        return
    for name in _names_in_results(queue):
        move_results(table, add_prefix(old_prefix, name), add_prefix(new_prefix, name))
    move_inbox(table, add_prefix(old_prefix, queue_key(queue)), add_prefix(new_prefix, queue_key(queue)))


def _names_in_results(queue: str) -> Sequence[str]:
    if queue == SCHEDULES:
        return SCHEDULE_QUEUES
    if queue.startswith(CELERY_PREFIX):
        return queue, CELERY_RESULTS
    return (queue,)
