"""The circuit breaker that keeps mails or notifications from a provider which would refuse them all."""

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

log = logging.getLogger(__name__)

FIRST_PAUSE: Final = 1.0
"""Seconds until the first probe. A provider's rate limit is usually over by then."""
PAUSE_FACTOR: Final = 3
MAX_PAUSE: Final = 30.0
"""The most seconds between two probes, unless the provider asks for more."""
MAX_REQUESTED_PAUSE: Final = 3600.0
REPEAT_PROBE_DELAY: Final = 1.0
"""Seconds for which a mail that has failed in this outage leaves the next probe to another."""
MAX_SUSPECTS: Final = 1000
DELAY_SHARE: Final = 0.1
MAX_DELAY: Final = 900.0


class Paused(Exception):
    """The mail must wait for ``seconds``, because of an outage that began ``outage_seconds`` ago. With
    ``affects_all``, no other mail of the mailer should be tried meanwhile."""

    def __init__(self, reason: str, *, seconds: float, outage_seconds: float, affects_all: bool) -> None:
        super().__init__(reason)
        self.seconds = seconds
        self.outage_seconds = outage_seconds
        self.affects_all = affects_all

    def delay(self, waited: float) -> float:
        """Returns the seconds after which the mail comes back. A backoff grows with the seconds that it has
        ``waited``, up to ``MAX_DELAY``, and applies if it is longer than the pause."""
        delay = max(self.seconds, min(DELAY_SHARE * waited, MAX_DELAY))
        return math.ceil(10 * delay) / 10  # for the log


@dataclass
class _Outage:
    """A period in which the provider refuses mails. ``probes`` has the ids of the mails whose failures started a
    pause. ``deferred_probes`` has those that were deferred since the latest pause, so that another mail can probe."""

    began_at: float
    reason: str
    error: Exception
    pause: float = FIRST_PAUSE
    paused_until: float = 0.0
    probes: set[str] = field(default_factory=set)
    latest_probe: str = ""
    deferred_probes: set[str] = field(default_factory=set)

    def make_error(self, now: float) -> Paused:
        seconds = max(0.0, self.paused_until - now)
        return Paused(self.reason, seconds=seconds, outage_seconds=now - self.began_at, affects_all=True)


class Breaker:
    """Pauses a mailer during an outage. After each pause, one mail probes the provider while the others wait for
    its result. Only a probe that is accepted ends the outage.

    Some replies about the account depend on a mail's sender or recipient. So the mails take turns to probe, and one
    that has caused two outages by itself is a *suspect*, which must not cause a third."""

    def __init__(self, subject: str = "a mailer's mails") -> None:
        self._subject = subject  # for the log
        self._lock = threading.Lock()
        self._probe_lock = threading.Lock()
        self._outage: _Outage | None = None
        self._former_probes: deque[str] = deque(maxlen=MAX_SUSPECTS)

    def is_suspect(self, event_id: str) -> bool:
        with self._lock:
            return self._outage is None and self._former_probes.count(event_id) >= 2

    def check(self, event_id: str) -> None:
        """Raises Paused if the mail must wait."""
        with self._lock:
            outage = self._outage
            if outage is None:
                return
            now = time.monotonic()
            if now < outage.paused_until:
                if event_id != outage.latest_probe:  # That one is early only if somebody has asked for its retry.
                    raise outage.make_error(now) from outage.error
            elif event_id in outage.probes and event_id not in outage.deferred_probes:
                outage.deferred_probes.add(event_id)
                outage_seconds = now - outage.began_at
                raise Paused(
                    outage.reason, seconds=REPEAT_PROBE_DELAY, outage_seconds=outage_seconds, affects_all=False
                ) from outage.error

    @contextmanager
    def admit(self, event_id: str, *, wait: bool = True) -> Iterator[bool]:
        """Surrounds an attempt to send, and yields whether it is a probe. Raises Paused. The tasks of an event loop
        must not block it, so they pass ``wait=False``, which raises Paused while another one probes."""
        if not wait and self._outage is not None and self._probe_lock.locked():
            raise self._outage.make_error(time.monotonic()) from self._outage.error
        if self._outage is not None:
            with self._probe_lock:
                self.check(event_id)
                if (outage := self._outage) is not None:
                    yield True
                    with self._lock:
                        self._outage = None
                        self._former_probes.extend(outage.probes)
                    return
        yield False

    def trip(
        self, event_id: str, reason: str, error: Exception, *, retry_after: float | None, is_probe: bool
    ) -> Paused:
        """Begins a pause, unless the mail was already on its way when the present one began. Returns the error for
        the mail."""
        with self._lock:
            now = time.monotonic()
            outage = self._outage
            if outage is None:
                outage = self._outage = _Outage(now, reason, error)
            elif is_probe:
                outage.pause = min(PAUSE_FACTOR * outage.pause, MAX_PAUSE)
                outage.reason = reason
                outage.error = error
            else:
                return outage.make_error(now)
            requested_pause = min(retry_after or 0.0, MAX_REQUESTED_PAUSE)
            outage.paused_until = now + max(outage.pause, requested_pause)
            outage.probes.add(event_id)
            outage.latest_probe = event_id
            outage.deferred_probes.clear()
            pause = outage.make_error(now)
        log.warning(
            "%s wait for %.0f s, and are then tried again automatically. Reason: %s",
            self._subject,
            pause.seconds,
            reason,
        )
        return pause
