"""How often each user may do something."""

import time
from typing import Final

MAX_USERS: Final = 100_000
"""The number of buckets that are kept. Beyond it, all are discarded, and each user starts with a full one."""


class RateLimit:
    """A token bucket for each user, which holds ``burst`` tokens and gains ``each_second`` a second. Refused attempts
    cost a token too, down to a debt of ``fine``."""

    def __init__(self, burst: int, each_second: float, fine: float = 0.0) -> None:
        self.burst = burst
        self.each_second = each_second
        self._fine = fine
        self._left: dict[str, tuple[float, float]] = {}  # by user: what is left, and when that was so

    def left(self, user: str) -> float:
        """Returns how many tokens this user has now."""
        left, before = self._left.get(user, (float(self.burst), 0.0))
        return min(float(self.burst), left + (time.monotonic() - before) * self.each_second)

    def take(self, user: str) -> bool:
        """Takes a token, and returns whether the user had one. A refused attempt is charged too, down to the maximum
        debt."""
        left = self.left(user) - 1
        self._set(user, left)
        return left >= 0

    def punish(self, user: str) -> None:
        """Gives this user the maximum debt."""
        self._set(user, -self._fine)

    def _set(self, user: str, left: float) -> None:
        self._left[user] = max(-self._fine, left), time.monotonic()
        if len(self._left) > MAX_USERS:
            self._left.clear()
