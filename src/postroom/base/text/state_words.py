"""The one word that the dashboard and the commands show for each state. Stored values, JSON, flags, URLs and metrics
have names of their own."""

from typing import Final

_WORDS: Final = {
    "consumed": "succeeded",
    "done": "succeeded",
    "finished": "succeeded",
    "buried": "dead",
    "in hand": "prefetched",
    "delayed": "scheduled",
}


def word(state: str) -> str:
    """Returns the word for the state of an event, a flow or a step, or for the outcome of an attempt."""
    return _WORDS.get(state, state)
