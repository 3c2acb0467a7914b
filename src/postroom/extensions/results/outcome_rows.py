"""The rows of ``keep_results``: what an event has returned, or why it has no result."""

from typing import Final

from .results import SET_OWN, Results
from .states import ResultState

_SET_IF_OLDER: Final = f"{SET_OWN} AND at <= %s"


class OutcomeRows(Results):
    """Writes the outcomes of a queue's events. ``StoredOutcome`` decodes them."""

    def set_done(self, event: str, source: str, result: bytes, retention: float) -> bool:
        """Stores what an event has returned, in the place of any earlier outcome."""
        return self.set_own(event, ResultState.DONE, source, result, retention)

    def set_buried(self, event: str, reason: bytes, buried_at: float, retention: float) -> None:
        """Stores why an event was buried at the time ``buried_at``, unless a requeue has given it a newer result."""
        self._write_own(_SET_IF_OLDER, event, ResultState.BURIED, "", reason, retention, buried_at)

    def set_discarded(self, event: str, source: str, reason: bytes, replaces_until: float, retention: float) -> None:
        """Stores why an event was discarded, unless its id has an outcome from after ``replaces_until``."""
        self._write_own(_SET_IF_OLDER, event, ResultState.BURIED, source, reason, retention, replaces_until)
