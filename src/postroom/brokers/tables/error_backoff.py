"""Backoff and logging for database errors that are retried until they end."""

import logging
import random
import time

from postroom.base.policy.retry import backoff

LOG_LOCKED_AFTER = 5.0  # seconds for which a database may be locked before that is logged
FIRST_BACKOFF = 0.05
MAX_BACKOFF = 2.0


class ErrorBackoff:
    """Tracks a series of failures, from the first one until the next success."""

    def __init__(self, log: logging.Logger) -> None:
        self.log = log
        self._since: float | None = None
        self._logged = ""
        self._failures = 0

    def failed(self, why: str, locked: bool = False, reported: bool = False) -> float:
        """Records a failure, and returns the seconds to wait before the retry. Logs ``why`` unless it repeats the
        last message, or the caller has ``reported`` it already. If the database was only ``locked``, the backoff does
        not grow, and nothing is logged before ``LOG_LOCKED_AFTER``."""
        now = time.monotonic()
        if self._since is None:
            self._since = now
            self._failures = 0
        is_brief_lock = locked and now - self._since < LOG_LOCKED_AFTER
        if why != self._logged and not reported and not is_brief_lock:
            self._logged = why
            self.log.warning("%s. Postroom keeps trying again until it succeeds", why.removesuffix("."))
        # A locked file was waited for already, and may be free for a moment only.
        self._failures = 1 if locked else self._failures + 1
        return backoff(self._failures, FIRST_BACKOFF, random.uniform(0.5, 1.0), MAX_BACKOFF)

    def over(self, database: str) -> None:
        """Ends the series of failures, and logs the recovery if a failure was logged."""
        if self._logged:
            self.log.warning("%s is available again", database)
        self._since = None
        self._logged = ""
