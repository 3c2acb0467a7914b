"""Finds the values of ``Decimal`` that are no numbers. Code may send them, but a person who types one has erred."""

import re
from typing import Any, Final

from .codec import Codec, has_nan, to_json

FINITE_NUMBER: Final = "a finite number, and not NaN or infinity"

_SPELLING: Final = rb'(?i)"\s*[-+]?(?:s?nan\d*|inf|infinity)\s*"'


def has_typed_nan(typed: Any, codec: Codec[Any], body: bytes) -> bool:
    """Returns whether the JSON data ``typed`` spells NaN or infinity, and the ``body`` that was made of it has such a
    ``Decimal``. A default of the job may be infinite too, which nobody has typed. Raises BadBody."""
    return re.search(_SPELLING, to_json(typed)) is not None and has_nan(codec.decode(body), with_decimals=True)
