"""Translates stored states and outcomes into the words that the dashboard and the commands display."""

from typing import Final

from postroom.base.wire.states import Phase

_PHASES: Final[dict[str, Phase]] = {
    **{phase.value: phase for phase in Phase},
    "consumed": Phase.SUCCEEDED,
    "done": Phase.SUCCEEDED,
    "finished": Phase.SUCCEEDED,
    "buried": Phase.DEAD,
    "in hand": Phase.PREFETCHED,
    "delayed": Phase.SCHEDULED,
}


def phase_for_state(state: str) -> Phase:
    """Returns the phase for the stored state of an event or a flow, or for the outcome of an attempt."""
    return _PHASES.get(state, Phase.UNKNOWN)


def word(state: str) -> str:
    """Returns the word for the state of an event, a flow or a step, or for the outcome of an attempt."""
    return str(_PHASES.get(state, state))
