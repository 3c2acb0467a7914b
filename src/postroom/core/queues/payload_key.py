"""Reads the key of ``order_by``, ``unique_by``, ``limit_by`` or ``fair_by`` from a payload."""

from collections.abc import Callable
from typing import Any

from postroom.base.system.annotations import field_names
from postroom.base.wire.message import bounded_key
from postroom.errors import DeclarationError, WrongPayload, did_you_mean


class PayloadKey:
    """Extracts a key from payloads. ``by`` is the name of a field, or a function of the payload. ``option`` names the
    queue's option in error messages."""

    def __init__(self, queue: str, option: str, by: str | Callable[[Any], str | int], payload: Any) -> None:
        self._queue = queue
        self._option = option
        self._by = by
        self.check(payload)

    def check(self, payload: Any) -> None:
        """Raises DeclarationError if the key is neither a function nor a field name, or if the type ``payload`` is
        known to lack that field."""
        if not isinstance(self._by, str):
            if not callable(self._by):
                raise DeclarationError(
                    f"queue {self._queue!r}: {self._option} is {self._by!r}; "
                    "give a field's name, or a function of the payload"
                )
            return
        # Without the names, a wrong field is noticed at a publish.
        fields = field_names(payload) if isinstance(payload, type) else []
        if fields and self._by not in fields:
            raise DeclarationError(
                f"queue {self._queue!r}: {self._option} is {self._by!r}, which is no field of its payload"
                f"{did_you_mean(self._by, fields)}"
            )

    @property
    def is_field(self) -> bool:
        return isinstance(self._by, str)

    @property
    def name(self) -> str:
        """The name of the field or function."""
        return self._by if isinstance(self._by, str) else getattr(self._by, "__qualname__", type(self._by).__name__)

    def key(self, payload: Any) -> str:
        """Returns the key of a decoded payload, hashed if it is too long. Raises WrongPayload unless it is a string
        or an integer. Exceptions of the key function pass through."""
        if not isinstance(self._by, str):
            value: object = self._by(payload)
        elif isinstance(payload, dict):
            value = payload.get(self._by)
        else:
            value = getattr(payload, self._by, None)
        if isinstance(value, bool) or not isinstance(value, str | int):
            raise WrongPayload(
                f"the payload for queue {self._queue!r} has no key for {self._option}: {self.name} is {value!r}, "
                "and a key is text or a whole number"
            )
        return bounded_key(str(value))
