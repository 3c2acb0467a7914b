"""Parses the identity of a step, which its checkpoint stores as text.

An identity is what ``functions.identity_of`` returns, or ``NAMED`` and the step's own name, or a word for a kind of
parallel step, such as ``all``.
"""

from functools import lru_cache
from typing import Final

from msgspec import Struct

NAMED: Final = "="


class Identity(Struct, frozen=True):
    """A parsed identity.

    Attributes:
        location: The identity without its hash, such as ``shop.flows:charge``.
        name: The identity without its module. It stays the same when the function moves.
        has_module: Whether the location has the form ``module:function``.
        has_hash: Whether a hash tells the function from others at its location.
        is_named: Whether the step has a name of its own.
        is_local: Whether the function is a lambda or is defined in another function, so it cannot be imported.
        is_lambda: Whether the function is a lambda.
    """

    location: str
    name: str
    has_module: bool
    has_hash: bool
    is_named: bool
    is_local: bool
    is_lambda: bool


@lru_cache(1000)
def parse_identity(text: str) -> Identity:
    location, separator, _ = text.partition(" ")
    return Identity(
        location,
        name=text.partition(":")[2],
        has_module=":" in location,
        has_hash=bool(separator),
        is_named=text.startswith(NAMED),
        is_local="<" in location,
        is_lambda="<lambda>" in text,
    )
