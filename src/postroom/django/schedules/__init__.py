"""Schedules that the application keeps in its database, so that people can change them while everything runs."""

from collections.abc import Callable
from typing import Any

payload_checks: dict[str, Callable[[Any], None]] = {}
"""Validators by queue name. Each raises WrongPayload for a payload of the right type that the handler cannot use."""
