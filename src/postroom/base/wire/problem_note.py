"""The stored text that says why a result cannot be read back."""

from typing import Any, Final, NamedTuple

from .round_trip.fingerprint import fingerprint

_FINGERPRINT: Final = "(fingerprint "


class ProblemNote(NamedTuple):
    """A parsed problem. ``fingerprint`` is that of the original value, or None if the text has none."""

    text: str
    fingerprint: str | None

    def mentions(self, cls: type) -> bool:
        """Returns whether the problem names this class, so that the original value may be an instance of it."""
        return f" {cls.__name__} " in self.text


def with_fingerprint(problem: str, value: Any) -> str:
    """Returns the text to store for a problem, so that a reader can recognize the value."""
    return f"{problem} {_FINGERPRINT}{fingerprint(value)})"


def parse_problem(text: str) -> ProblemNote:
    _, marker, ending = text.rpartition(_FINGERPRINT)
    return ProblemNote(text, ending.partition(")")[0] if marker else None)
