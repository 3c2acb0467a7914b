"""Hashes a call as it was before some of its arguments became secrets.

The stored hash of a secret covers only its type. The hashes from this module cover its text, so they are only
compared with a checkpoint, and never stored.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from postroom.base.wire.records import fields_of
from postroom.base.wire.secret import is_masked, is_secret_type

from .choices import MAX_EXHAUSTIVE, choices_among
from .fingerprint import Revealed


def choices_to_reveal(arguments: Any) -> Iterator[Revealed]:
    """Yields each choice of the secrets that may have been plain values, beginning with all of them. If there are
    many, those at the same place in the items of a list are assumed to have changed together."""
    by_place: defaultdict[str, list[Any]] = defaultdict(list)
    with suppress(RecursionError):
        _find_secrets(arguments, "", by_place)
    groups = list(by_place.values())
    if sum(map(len, groups)) <= MAX_EXHAUSTIVE:
        groups = [[secret] for group in groups for secret in group]
    for choice in choices_among(groups):
        yield {id(secret): secret for group in choice for secret in group}


def _find_secrets(value: Any, place: str, by_place: defaultdict[str, list[Any]]) -> None:
    if is_secret_type(type(value)):
        if not is_masked(value):
            by_place[place].append(value)
    elif isinstance(value, list | set | frozenset):
        for item in value:
            _find_secrets(item, place, by_place)
    elif isinstance(value, tuple):
        for position, item in enumerate(value):
            _find_secrets(item, f"{place}.{position}", by_place)
    else:
        fields = value if isinstance(value, dict) else fields_of(value)
        for name, field in fields.items():
            _find_secrets(field, f"{place}.{name}", by_place)
