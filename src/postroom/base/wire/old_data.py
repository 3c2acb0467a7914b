"""Reads results that only earlier releases have stored."""

import sys
from typing import Any, Final

from .codec import BadBody
from .round_trip.expected import ExpectedType
from .values import ValueType

_WORDS_OF_0_7: Final = ("__post_init__ run again:", "name its class in the annotation, and give")
"""Phrases that identify a refusal which release 0.7 has stored."""


def read_refusal_of_0_7(result_type: ValueType, body: bytes, problem: str) -> Any:
    """Returns a result that release 0.7 has refused for a change which is harmless. Raises BadBody for any other."""
    is_of_0_7 = any(words in problem for words in _WORDS_OF_0_7)
    may_be_other_record = "would be read as" in problem and ExpectedType(result_type.declared).has_union_of_records
    if not is_of_0_7 or may_be_other_record:
        raise BadBody(problem)
    value = result_type.decode(body, "")
    if result_type.store(value, sys.maxsize).problem:
        raise BadBody(problem)
    return value
