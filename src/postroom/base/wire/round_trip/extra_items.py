"""Gives a decoded TypedDict the keys that its class does not name. msgspec drops them, despite ``extra_items``."""

from collections.abc import Callable
from typing import Any

from .expected import ExpectedType
from .restoring import parts_with_data

ReadItems = Callable[[dict[str, Any], Any], dict[str, Any]]
"""Gets the parsed JSON of the keys that a TypedDict has lost, and its ``extra_items`` or None. Returns the items to
add."""


def add_extra_items(value: Any, data: Any, expected: ExpectedType, read_items: ReadItems) -> None:
    """Completes the TypedDicts at any depth of a decoded value, in place. ``data`` is the value's parsed JSON."""
    if data is None or not expected.has_typed_dicts:
        return
    for part, part_data, part_expected in parts_with_data(value, data, expected):
        add_extra_items(part, part_data, part_expected, read_items)
    if expected.is_typed_dict and isinstance(value, dict) and isinstance(data, dict) and len(value) < len(data):
        lost_items = {key: item for key, item in data.items() if key not in value}
        items = value | read_items(lost_items, expected.extra_items)
        value.clear()
        value.update({key: items[key] for key in data if key in items} | items)  # It keeps the order of the JSON.
