"""Schedules that the application keeps in its database, so that people can change them while everything runs."""

from collections.abc import Callable
from typing import Any

payload_checks: dict[str, Callable[[Any], None]] = {}
"""Validators by queue name. Each raises WrongPayload for a payload of the right type that the handler cannot use."""

event_namers: dict[type, Callable[[Any], str | None]] = {}
"""Functions by payload type. Each returns the name of the event for a decoded payload."""

queue_routers: set[Callable[[str, Any], str | None]] = set()
"""Each gets a schedule's queue and its payload as JSON data, and returns the queue to publish to instead, or None."""
