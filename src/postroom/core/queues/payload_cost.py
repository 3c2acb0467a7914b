"""Reads the cost that ``cost_rate`` counts from a payload."""

from collections.abc import Callable
from types import NoneType
from typing import Any
lazy from decimal import Decimal
lazy from numbers import Real

from postroom.base.policy.rates import CostRate, describe_rate
from postroom.base.system.annotations import union_members
from postroom.base.wire.codec import name_of
from postroom.errors import DeclarationError, WrongPayload

from .key_fields import annotation_of
from .payload_key import check_field

type CostOption[P] = str | Callable[[P], float]
"""The name of a field, or a function of the payload."""


class PayloadCost:
    """Computes the costs of the payloads of a queue, or of a job on a shared one. ``label`` is its name."""

    def __init__(self, label: str, by: CostOption[Any], rate: CostRate) -> None:
        self.rate = rate
        self._label = label
        self._by = by
        self._name: str = by if isinstance(by, str) else getattr(by, "__qualname__", type(by).__name__)

    def check(self, payload: Any) -> None:
        """Raises DeclarationError if the type ``payload`` is known to lack the field, or it can have no number."""
        if not isinstance(self._by, str):
            return
        check_field(self._label, "cost", self._by, payload)
        annotation = annotation_of(payload, self._by)
        if not any(map(_can_be_number, union_members(annotation))):
            raise DeclarationError(
                f"queue {self._label!r}: cost names {self._by!r}, which is of type {name_of(annotation)}. Name a "
                "field that has a number, or give a function that returns one"
            )

    def of(self, payload: Any) -> float:
        """Returns the cost of a decoded payload. Raises WrongPayload if it is invalid, or can never fit the rate.
        Exceptions of the function pass through."""
        value = self._value_in(payload)
        if not _is_number(value):
            # The value itself may be a secret.
            raise self._refusal(f"is of type {type(value).__name__}; give a number of at least 0")
        if value != value or value < 0:  # NaN differs from itself, and a Decimal refuses to compare it.
            raise self._refusal(f"is {value}; give a number of at least 0")
        if value > self.rate.max_cost:
            rate = describe_rate(self.rate.interval, self.rate.period)
            raise self._refusal(f"is {value}, which can never fit cost_rate={rate!r}; split it, or raise that rate")
        return float(value)

    def _value_in(self, payload: Any) -> Any:
        if not isinstance(self._by, str):
            return self._by(payload)
        try:
            return payload[self._by] if isinstance(payload, dict) else getattr(payload, self._by)
        except KeyError, AttributeError:
            raise self._refusal("is missing") from None

    def _refusal(self, problem: str) -> WrongPayload:
        return WrongPayload(f"the cost of a call of {self._label!r}, from {self._name}, {problem}")


def _is_number(value: object) -> bool:
    if isinstance(value, int | float):
        return not isinstance(value, bool)
    return isinstance(value, Real | Decimal)


def _can_be_number(annotation: Any) -> bool:
    cls = getattr(annotation, "__origin__", annotation)
    return cls is not None and cls not in (NoneType, bool, str, bytes, list, tuple, set, frozenset, dict)
