"""Locks rows that several workers update, erases rows that contain a value, and deletes expired rows."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from django.db import connections, router
from django.db.models import BinaryField, F, Model, QuerySet

from postroom.django.toolkit import Value, on_primary

DELETE_BATCH_SIZE: Final = 250


def lock[M: Model](model: type[M], rows: Iterable[M]) -> list[M]:
    """Inserts those of the rows that do not exist yet, locks all until the transaction ends, and returns them as
    stored. Rows are locked in the order of their primary keys, so that two workers cannot deadlock."""
    ordered = sorted(rows, key=lambda row: str(row.pk))
    model._default_manager.bulk_create(ordered, ignore_conflicts=True)
    stored = model._default_manager.select_for_update().filter(pk__in=[row.pk for row in ordered])
    return list(stored.order_by("pk"))


def lock_object(model: type[Model], key: Any) -> None:
    """Locks an object until the transaction ends. It avoids the default manager, whose joins or aggregates may not
    allow a lock."""
    database = connections[router.db_for_write(model)]
    if on_primary(model._default_manager).db != database.alias:
        return  # The manager has chosen a database that is outside the transaction.
    lock_sqlite(model)
    # With no_key, others can still insert rows that refer to the object.
    rows = model._base_manager.select_for_update(no_key=database.features.has_select_for_no_key_update)
    list(rows.filter(pk=key).order_by().values_list("pk"))


def lock_sqlite(model: type[Model]) -> None:
    """Takes the write lock until the transaction ends, if the model is stored in SQLite. Call it before the first
    read: SQLite ignores ``select_for_update``, and a transaction that has read cannot wait for the lock."""
    if connections[router.db_for_write(model)].vendor == "sqlite":
        key = model._meta.pk.attname
        model._base_manager.filter(pk__isnull=True).update(**{key: F(key)})  # It changes no row.


def erase_rows[M: Model](model: type[M], column: str, value: Value, delete: bool) -> int:
    """Returns the number of rows whose ``column`` (text or JSON) contains the value, and deletes them if ``delete``
    is true."""
    rows = on_primary(model._default_manager)
    if not isinstance(model._meta.get_field(column), BinaryField):
        rows = rows.filter(**{f"{column}__icontains": value.clue})
    keys = [
        key
        for key, content in rows.values_list("pk", column).iterator(100)
        if value.in_json(content.encode(errors="replace") if isinstance(content, str) else bytes(content))
    ]
    if delete:
        batch_size = 500  # databases limit the number of parameters in a statement
        for first in range(0, len(keys), batch_size):
            model._default_manager.filter(pk__in=keys[first : first + batch_size]).delete()
    return len(keys)


def delete_rows(rows: QuerySet[Any]) -> Iterator[None]:
    """Deletes the rows, and yields between two batches. If another process has deleted a batch first, it leaves the
    rest to that one."""
    rows = on_primary(rows).order_by()
    while keys := list(rows.values_list("pk", flat=True)[:DELETE_BATCH_SIZE]):
        deleted, _ = rows.filter(pk__in=keys).delete()
        if not deleted or len(keys) < DELETE_BATCH_SIZE:
            return
        yield
