"""Turns the states that a user asks for into the places that a search reads, and the hits that it keeps.

A *place* is where a hit is stored, and is its ``state`` in JSON. A ``Phase`` is the word that is displayed for it. A
filter accepts both. ``ready``, ``running`` and ``dead`` are both, and select their place.
"""

from collections.abc import Collection
from typing import Final

from postroom.base.state_words import word
from postroom.base.wire.states import EventState, Phase

HISTORY: Final = "finished"
"""The place of the attempts that have ended."""
FLOWS: Final = "flow"
"""The place of the flows that have no event."""
SEARCH_STATES: Final[tuple[str, ...]] = ("ready", "delayed", "running", HISTORY, "dead", FLOWS)
"""All places. A search for these finds everything."""
ATTEMPT_OUTCOMES: Final = ("consumed", "failed", "retried", "buried", "dropped", "interrupted")
"""How an attempt can end, as the history stores it."""

_PLACES_BY_PHASE: Final[dict[str, tuple[str, ...]]] = {
    Phase.SCHEDULED: (EventState.DELAYED,),
    Phase.READY: (EventState.READY,),
    Phase.PREFETCHED: (EventState.READY,),
    Phase.RUNNING: (EventState.RUNNING,),
    Phase.RETRYING: (EventState.DELAYED,),
    Phase.SLEEPING: (EventState.DELAYED, FLOWS),
    Phase.WAITING: (EventState.DELAYED, FLOWS),
    Phase.SUCCEEDED: (HISTORY, FLOWS),
    Phase.DEAD: (EventState.DEAD,),
    Phase.CANCELLED: (HISTORY, FLOWS),
    Phase.DROPPED: (HISTORY, FLOWS),
    Phase.FAILED: (HISTORY,),
    Phase.RETRIED: (HISTORY,),
    Phase.INTERRUPTED: (HISTORY,),
    Phase.SUSPENDED: (HISTORY,),
}
_OUTCOMES_BY_PHASE: Final[dict[str, tuple[str, ...]]] = {
    # A flow may end in an attempt that is stored as failed, because it has caught the failure of a step.
    Phase.SUCCEEDED: ("consumed", "failed"),
    Phase.CANCELLED: ("consumed", "failed", "dropped"),
    Phase.DROPPED: ("dropped",),
    Phase.FAILED: ("failed",),
    Phase.RETRIED: ("retried",),
    Phase.INTERRUPTED: ("interrupted",),
    Phase.SUSPENDED: ("consumed",),
}
_OUTCOME_BY_WORD: Final = {word(outcome): outcome for outcome in ATTEMPT_OUTCOMES}
_DERIVED_OUTCOMES: Final = (Phase.CANCELLED.value, Phase.SUSPENDED.value)
"""These are displayed for attempts that are stored with another outcome."""

STATE_CHOICES: Final = (*map(str, _PLACES_BY_PHASE), "delayed", HISTORY, FLOWS)
OUTCOME_CHOICES: Final = (*_OUTCOME_BY_WORD, *_DERIVED_OUTCOMES)


def places_for_state(state: str) -> tuple[str, ...]:
    """Returns the places that a search must read for one of ``STATE_CHOICES``."""
    return _PLACES_BY_PHASE.get(state, (state,))


def history_states(states: Collection[str]) -> tuple[str, ...]:
    """Returns those of the states that select attempts in the history."""
    return tuple(state for state in states if HISTORY in places_for_state(state))


class StateFilter:
    """Selects the hits that are in any of some states and, if they are attempts, have an outcome.

    Attributes:
        places: The places that must be read.
        phases: The requested phases that select only a part of a place.
    """

    def __init__(self, states: Collection[str], outcome: str = "") -> None:
        self._whole_places = set(states).intersection(SEARCH_STATES)
        self._outcome = outcome
        self.phases = set(states) - self._whole_places
        self.places: set[str] = set()
        for state in states:
            self.places.update(places_for_state(state))

    def accepts(self, place: str, phase: Phase) -> bool:
        if self._outcome in _DERIVED_OUTCOMES and phase != self._outcome:
            return False
        return place in self._whole_places or phase in self.phases

    @property
    def selects_attempts_by_phase(self) -> bool:
        """Whether ``accepts`` may refuse an attempt that has one of the ``stored_outcomes``."""
        return HISTORY not in self._whole_places or self._outcome in _DERIVED_OUTCOMES

    def stored_outcomes(self) -> Collection[str | None]:
        """Returns the outcomes to look up in the history's index. None stands for any outcome."""
        if self._outcome == Phase.FAILED:
            return ("failed", "buried")
        if self._outcome in _DERIVED_OUTCOMES:
            return _OUTCOMES_BY_PHASE[self._outcome]
        if self._outcome:
            return (_OUTCOME_BY_WORD.get(self._outcome, self._outcome),)
        if HISTORY in self._whole_places:
            return (None,)
        outcomes: set[str] = set()
        for phase in self.phases:
            outcomes.update(_OUTCOMES_BY_PHASE.get(phase, ()))
        return outcomes
