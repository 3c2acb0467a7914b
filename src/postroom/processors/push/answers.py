"""The HTTP response of a push service, and the exceptions for a failed delivery.

Senders also raise Postroom's ``Bury`` if the service will never accept the notification for this device, and
``Retry`` if the service is rate limiting or has named a time to retry."""

import json
from typing import Any

from msgspec import Struct


class ServiceResponse(Struct):
    """An HTTP response. The names in ``headers`` are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> dict[str, Any]:
        """The JSON object in the body, or an empty dictionary if the body is not one."""
        try:
            content = json.loads(self.body)
        except ValueError:
            return {}
        return content if isinstance(content, dict) else {}

    def __str__(self) -> str:
        return f"{self.status} {self.body[:300].decode('utf-8', 'replace')}".strip()


class Gone(Exception):
    """The device was no longer registered with its service at the time ``since``, in seconds since the epoch. It is
    deleted unless it has registered again after that."""

    def __init__(self, since: float, reason: str) -> None:
        super().__init__(reason)
        self.since = since


class Later(Exception):
    """The service is failing or unreachable, or requests to it are paused. This counts as a failed attempt."""


class Refused(Exception):
    """The credentials for the service are missing or were rejected, so the settings must be corrected."""
