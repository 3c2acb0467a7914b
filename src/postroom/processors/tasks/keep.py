"""Erases stored task results, and finds those that have expired."""

from collections.abc import Iterator
from typing import Any

from django.db.models import QuerySet
from django.utils import timezone

from postroom.django.toolkit import Value
from postroom.processors.rows import erase_rows

from .models import StoredResult


def erase(value: Value, delete: bool) -> int:
    """Returns the number of results whose arguments, return value or errors contain the value, and deletes them if
    ``delete`` is true."""
    return erase_rows(StoredResult, "data", value, delete=delete)


def expired() -> Iterator[QuerySet[Any]]:
    """Yields the results that have expired."""
    yield StoredResult._default_manager.filter(expires_at__lt=timezone.now())
