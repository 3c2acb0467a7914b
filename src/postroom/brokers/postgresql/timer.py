"""The time at which a recurring task of a session is due."""


class Timer:
    """A task is due from the monotonic time ``at``: at once by default, and never with ``math.inf``."""

    def __init__(self, at: float = 0.0) -> None:
        self.at = at

    def is_due(self, now: float) -> bool:
        return now >= self.at

    def bring_forward(self, at: float = 0.0) -> None:
        """Makes the task due by the time ``at`` at the latest, or at once."""
        self.at = min(self.at, at)
