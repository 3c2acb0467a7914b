"""Lets the dashboard find Django's tasks without importing their backend, which is a layer above it."""

from collections.abc import Callable
from typing import Any

task_finders: set[Callable[[str], list[Any]]] = set()
"""Each gets the name of a queue, and returns the tasks that are enqueued there."""
