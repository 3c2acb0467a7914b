"""Erasing the results of tasks."""

from postroom.base.text.matching import Value
from postroom.processors.rows import erase_rows

from .models import StoredResult


def erase(value: Value, delete: bool) -> int:
    """Counts or deletes the results that have the value in their arguments, their return value or their errors."""
    return erase_rows(StoredResult, "data", value, delete)
