"""Hides the arguments of a task of Celery whose caller has given ``argsrepr`` or ``kwargsrepr``."""

from typing import Final

import msgspec

REPRESENTATIONS: Final = {"args": "argsrepr", "kwargs": "kwargsrepr"}
"""The option that hides each field. Every task has both as headers, but only a given option is also a property."""

_split_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def without_hidden_arguments(body: bytes) -> bytes:
    """Returns a task's payload with the caller's text in the place of its arguments. Any other body, and one that is
    cut off, is returned as it is."""
    if not body.startswith(b'{"task":') or b'argsrepr":' not in body:
        return body
    try:
        fields = _split_fields(body)
        properties = _split_fields(fields.get("properties", b"{}"))
    except ValueError, RecursionError:
        return body
    texts = {
        field: properties[option]
        for field, option in REPRESENTATIONS.items()
        if bytes(properties.get(option, b"null")) != b"null"
    }
    if not texts:
        return body
    fields.pop("encoded", None)
    return msgspec.json.encode(fields | texts)
