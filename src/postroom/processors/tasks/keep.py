"""Erases stored task results."""

from postroom.django.toolkit import Value
from postroom.processors.rows import erase_rows

from .models import StoredResult


def erase(value: Value, delete: bool) -> int:
    """Returns the number of results whose arguments, return value or errors contain the value, and deletes them if
    ``delete`` is true."""
    return erase_rows(StoredResult, "data", value, delete)
