"""Stores values that belong to no event in the table ``results``, such as the audit log and pauses."""

import math
from typing import Final

import msgspec

from postroom.base.wire.stream import STREAM_SUFFIX
from postroom.extend import ResultsTable

from .results import END_OF_TIME, MAX_RETENTION, READ, WRITE, Results
from .states import ResultState

_LATEST: Final = f"""
SELECT body FROM results WHERE queue = %s AND step = '' AND state = {ResultState.DONE:d} AND at < %s
AND %s IN ('', source) ORDER BY at DESC LIMIT %s
"""  # noqa: S608
_REPLACE: Final = "UPDATE results SET body = %s WHERE queue = %s AND event = %s AND body = %s"


class Documents[T]:
    """A collection of values of ``value_type``, by key. Its rows have a name that no queue can have."""

    def __init__(self, table: ResultsTable, name: str, value_type: type[T]) -> None:
        self._name = name + STREAM_SUFFIX
        self._rows = Results(table, self._name)
        self._decode = msgspec.json.Decoder(value_type).decode

    def get(self, key: str) -> T | None:
        row = self._rows.one(key)
        if row is None:
            return None
        return self._decode_or_none(row.body)

    def set(self, key: str, value: T, tag: str = "", retention: float = MAX_RETENTION) -> None:
        """Stores a value for ``retention`` seconds. ``latest`` can select by its ``tag``."""
        self._rows.set_own(key, ResultState.DONE, tag, msgspec.json.encode(value), retention)

    def add(self, key: str, value: T, retention: float) -> bool:
        """Stores a value for ``retention`` seconds unless the key has one, and returns whether it was stored."""
        return self._rows.add(key, "", 0, ResultState.DONE, "", msgspec.json.encode(value), retention)

    def replace(self, key: str, before: T, after: T) -> None:
        """Changes a value if it is still ``before``. Its time and its expiry stay."""
        self._rows.table(_REPLACE, (msgspec.json.encode(after), self._name, key, msgspec.json.encode(before)), WRITE)

    def delete(self, key: str) -> None:
        self._rows.forget(key)

    def latest(self, limit: int, tag: str = "", before: float = math.inf) -> list[T]:
        """Returns the values that were stored last before a time, newest first."""
        rows = self._rows.table(_LATEST, (self._name, min(before, END_OF_TIME), tag, limit), READ)
        values = (self._decode_or_none(bytes(body)) for (body,) in rows)
        return [value for value in values if value is not None]

    def _decode_or_none(self, body: bytes) -> T | None:
        """Returns None for a value that does not match ``value_type``."""
        try:
            return self._decode(body)
        except msgspec.DecodeError:
            return None
