"""The HTTP response of a push service, and the exceptions for a failed delivery.

Senders also raise Postroom's ``Bury`` if the service will never accept the notification for this device."""

import json
from enum import Enum, auto
from typing import Any

from msgspec import Struct

MAX_ANSWER_LENGTH = 300
"""The characters of a response that an error quotes."""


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

    @property
    def details(self) -> list[dict[str, Any]]:
        """The details of an error of Google. For an iPhone, one of them may be Apple's answer to Firebase."""
        error = self.json.get("error")
        return error.get("details", []) if isinstance(error, dict) else []

    @property
    def invalid_fields(self) -> list[str]:
        """The fields of the request that an error of Google names, such as "message.token"."""
        return [violation.get("field", "") for part in self.details for violation in part.get("fieldViolations", ())]

    @property
    def reasons(self) -> list[str]:
        """The codes by which Apple and Google name an error, such as "BadDeviceToken" and "UNREGISTERED"."""
        parts = (self.json, *self.details)
        return [str(part[name]) for part in parts for name in ("errorCode", "reason") if name in part]

    def __str__(self) -> str:
        """Returns the status and the service's explanation, without JSON and on one line, as problems show it."""
        error = self.json.get("error")
        fields = error if isinstance(error, dict) else self.json
        sentences = [str(fields[name]) for name in ("error", "error_description", "message") if name in fields]
        explanation = ": ".join(self.reasons + sentences) or self.body.decode("utf-8", "replace")
        return " ".join([str(self.status), *explanation.split()])[:MAX_ANSWER_LENGTH]


class Gone(Exception):
    """The device was no longer registered with its service at the time ``since``, in seconds since the epoch. It is
    deleted unless it has registered again after that."""

    def __init__(self, since: float, reason: str) -> None:
        super().__init__(reason)
        self.since = since


class Scope(Enum):
    """Whom a failure concerns, as far as the answer itself says."""

    DEVICE = auto()
    SERVICE = auto()
    UNKNOWN = auto()


class ServiceError(Exception):
    """A failure that may pass. ``retry_after`` is the seconds for which the service asks us to wait."""

    def __init__(self, reason: str, scope: Scope = Scope.UNKNOWN, retry_after: float | None = None) -> None:
        super().__init__(reason)
        self.scope = scope
        self.retry_after = retry_after


class Later(ServiceError):
    """The service is failing, limits our requests, or is unreachable."""


class Unanswered(Later):
    """The service has not answered in time."""


class Refused(ServiceError):
    """The credentials for the service are missing or were rejected, so the settings must be corrected."""


class Mismatch(Refused):
    """The device belongs to another app than the settings name. The settings are right if the service has accepted
    another device."""
