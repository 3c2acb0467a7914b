"""Hashes of a job's arguments, by which an erasure finds its result when nothing else is left of the call.

Each value is hashed alone and with the names of its field. Of a longer text, the words with a digit or an ``@`` are
hashed too. The other words are left out, because their hashes would give the text away. The job's id is the salt.
"""

import re
from contextlib import suppress
from datetime import date
from decimal import Decimal
from hashlib import blake2b
from typing import Any, Final
from uuid import UUID

from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.message import Message
from postroom.extend import find_assignment

from .results import OUTPUT

ARGUMENTS: Final = OUTPUT + "arguments"
"""The column ``step`` of the row whose ``source`` has the hashes. It looks like an empty part of the output, which
every release ignores. Celery's results have the hashes in their own rows."""
NO_ARGUMENTS: Final = "none"
"""Stands for no hashes at all, because an empty ``source`` means that release 0.10 or earlier has written the row."""

MAX_NAMES: Final = 3
"""How many of the last names in a field's path are hashed."""
_HASH_BYTES: Final = 8

_WORD: Final = re.compile(r"\w+(?:[.+@'-]\w+)*")
_IDENTIFYING: Final = re.compile(r"[\d@]")
_SEQUENCES: Final = (list, tuple)
_SCALARS: Final = (str, int, float, UUID, Decimal, date)  # Celery's arguments may be any objects.

_Term = tuple[tuple[str, ...], str, bool]
"""The last names of a field's path, a text in that field, and whether it is in a list of several items."""


def hash_call(queue: str, event: Message) -> str:
    """Returns the hashes of the arguments of a job or a flow."""
    try:
        arguments = parse(masked_json(event.body))
    except BadBody:
        return NO_ARGUMENTS
    assignment = find_assignment(queue)
    calls = assignment and assignment.for_event(event.headers).calls
    if calls and len(calls.parameters) == 1 and h.CALL not in event.headers:
        arguments = {calls.parameters[0].name: arguments}  # A flow's only argument is its payload.
    return hash_arguments(event.id, arguments)


def hash_arguments(job_id: str, arguments: Any) -> str:
    """Returns the hashes of the values in nested dicts and lists."""
    terms: set[_Term] = set()
    with suppress(RecursionError, ValueError):
        _add_terms(terms, arguments, (), is_listed=False)
    return " ".join(sorted([_hash(job_id, term) for term in terms])) or NO_ARGUMENTS


def has_argument(hashes: str, job_id: str, value: Value, *, is_listed: bool) -> bool:
    """Returns whether the arguments had the value inside a list of several items or, without ``is_listed``,
    outside."""
    terms = [((), value.text, is_listed), (value.path[-MAX_NAMES:], value.plain, is_listed)]
    return any(_hash(job_id, term) in hashes for term in terms)


def _add_terms(terms: set[_Term], data: Any, path: tuple[str, ...], *, is_listed: bool) -> None:
    if isinstance(data, dict):
        for key, item in data.items():
            name = str(key)
            terms.add(((), name, True))
            _add_terms(terms, item, (*path, name.casefold())[-MAX_NAMES:], is_listed=is_listed)
    elif isinstance(data, _SEQUENCES):
        for item in data:
            _add_terms(terms, item, path, is_listed=is_listed or len(data) > 1)
    elif isinstance(data, _SCALARS):
        text = str(data)
        whole_texts = [text]
        if not text.isalnum() and _IDENTIFYING.search(text):  # Otherwise it is one word, or has none to hash.
            for word in filter(_IDENTIFYING.search, _WORD.findall(text)):
                terms.add(((), word, is_listed))
                if "@" in word:
                    whole_texts.append(word)
        for start in range(len(path) + 1):
            for whole_text in whole_texts:
                terms.add((path[start:], whole_text, is_listed))


def _hash(job_id: str, term: _Term) -> str:
    path, text, is_listed = term
    salted = ascii((job_id, path, text.strip().casefold(), is_listed))
    return blake2b(salted.encode(), digest_size=_HASH_BYTES).hexdigest()
