"""Rows that several workers count in, and rows that contain a value."""

from collections.abc import Iterable
from typing import TypeVar

from django.db.models import BinaryField, Model

from postroom.base.text.matching import Value

M = TypeVar("M", bound=Model)


def lock(model: type[M], rows: Iterable[M]) -> list[M]:
    """Inserts the rows that do not exist yet, and returns all as they are stored. Until the end of the transaction,
    no other worker changes them. Always in the same order, so that two workers do not wait for each other."""
    ordered = sorted(rows, key=lambda row: str(row.pk))
    model._default_manager.bulk_create(ordered, ignore_conflicts=True)
    stored = model._default_manager.select_for_update().filter(pk__in=[row.pk for row in ordered])
    return list(stored.order_by("pk"))


def erase_rows(model: type[M], column: str, value: Value, delete: bool) -> int:
    """Counts the rows whose ``column``, a text or JSON, has the value. With ``delete``, deletes them."""
    rows = model._default_manager.all()
    if not isinstance(model._meta.get_field(column), BinaryField):
        rows = rows.filter(**{f"{column}__icontains": value.clue})
    found = [
        key
        for key, content in rows.values_list("pk", column).iterator(100)
        if value.in_json(content.encode(errors="replace") if isinstance(content, str) else bytes(content))
    ]
    for first in range(0, len(found) if delete else 0, 500):
        model._default_manager.filter(pk__in=found[first : first + 500]).delete()
    return len(found)
