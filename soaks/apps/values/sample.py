"""Describes a value of the soak."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any


@dataclass(frozen=True)
class Sample:
    name: str
    annotation: Any
    build: Callable[[], Any]
    """Returns an equal value in every process. Only a field named ``touched_at`` may differ."""
    _: KW_ONLY
    is_reply: bool = False
    """An SDK returns it under this annotation, so it must be delivered even if no release did."""
    is_misread: bool = False
    """Reading its JSON gives a wrong result, so it must be refused unless it arrives as it was sent."""
