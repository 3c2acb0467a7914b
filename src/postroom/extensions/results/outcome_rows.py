"""The rows of ``keep_results``: what an event has returned, or why it has no result."""

import time
from typing import Final

from .argument_hashes import ARGUMENTS
from .results import COLUMNS, MAX_RETENTION, OF_EVENT, SET_OWN, Results
from .states import ResultState

_SET_IF_OLDER: Final = f"{SET_OWN} AND at <= %s"
_ADD_RESULT: Final = f"""
INSERT INTO results (queue, event, expires, {COLUMNS})
VALUES (%s, %s, %s, '', 0, {ResultState.DONE:d}, %s, %s, %s), (%s, %s, NULL, '{ARGUMENTS}', 0, 0, %s, %s, %s)
ON CONFLICT DO NOTHING
"""  # noqa: S608
_SET_ARGUMENTS: Final = f"""
UPDATE results SET source = %s, at = %s, expires = %s WHERE {OF_EVENT} AND step = '{ARGUMENTS}' AND item = 0
"""  # noqa: S608


class OutcomeRows(Results):
    """Writes the outcomes of a queue's events. ``StoredOutcome`` decodes them."""

    def set_done(self, event: str, source: str, result: bytes, hashes: str, retention: float) -> bool:
        """Stores what an event has returned and the hashes of its arguments, in the place of any earlier outcome.
        Returns whether it had neither, which takes a single statement."""
        now = time.time()
        own_row = self._queue, event, now + retention, source, result, now
        arguments_row = self._queue, event, hashes, b"null", now
        if self._change(_ADD_RESULT, *own_row, *arguments_row) == 2:
            return True
        self._change(_SET_ARGUMENTS, hashes, now, None, self._queue, event)
        self._write_own(SET_OWN, event, ResultState.DONE, source, result, retention)
        return False

    def set_arguments(self, event: str, hashes: str, retention: float = MAX_RETENTION) -> None:
        """Stores the hashes of an event's arguments. ``retention`` applies as long as it has no row of its own."""
        if not self.add(event, ARGUMENTS, item=0, state=0, source=hashes, body=b"null", retention=retention):
            now = time.time()
            self._change(_SET_ARGUMENTS, hashes, now, now + retention, self._queue, event)

    def set_buried(self, event: str, reason: bytes, buried_at: float, retention: float) -> None:
        """Stores why an event was buried at the time ``buried_at``, unless a requeue has given it a newer result."""
        self._write_own(_SET_IF_OLDER, event, ResultState.BURIED, "", reason, retention, buried_at)

    def set_discarded(self, event: str, source: str, reason: bytes, replaces_until: float, retention: float) -> None:
        """Stores why an event was discarded, unless its id has an outcome from after ``replaces_until``."""
        self._write_own(_SET_IF_OLDER, event, ResultState.BURIED, source, reason, retention, replaces_until)
