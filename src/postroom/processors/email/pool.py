"""The connections of one mailer, which the threads of both mail queues borrow in turn."""

import math
import threading
import time
from contextvars import Context
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from .connections import Connection
from .throttle import Throttle

IDLE_TIMEOUT: Final = 5.0
"""Seconds after which an unused connection is closed, so that other workers can have it."""
HEAD_START: Final = 30.0
"""A single mail goes before those of a mailing, unless they have waited so many seconds longer."""
GROWTH_INTERVALS: Final = (1.0, 30.0)
"""The least and the most seconds after a refused connection until one more is tried. Each refusal doubles them."""
MAX_SHUT_OUT_INTERVAL: Final = 4.0
"""The most seconds until the next try if the pool has no connection at all."""
PATIENCE: Final = 1.0
"""Seconds for which a mail waits here while the server allows this process no connection."""
POLL_INTERVAL: Final = 0.25
"""The most seconds of one wait, since a time limit or a shutdown cannot interrupt a waiting thread."""


class NoConnection(Exception):
    """Other clients have all the connections that the server allows."""


@dataclass(eq=False)
class Lease:
    """A thread's claim to a connection. It has none until the thread has opened one, or has got an idle one."""

    rank: float
    connection: Connection | None = None


class ConnectionPool:
    """Lends each connection to one thread at a time, and learns how many the server allows.

    The pool opens at most as many connections at once as it has opened since it last lost one. So it logs in once
    before it logs in often, and it passes a server's limit by only a few."""

    def __init__(self, throttle: Throttle) -> None:
        self._throttle = throttle
        self._changed = threading.Condition()
        self._waiting: list[Lease] = []
        self._leases: list[Lease] = []
        self._idle: dict[Connection, float] = {}  # with the time of its last use, the latest at the end
        self._idle_timer: threading.Timer | None = None
        self._opened_count = 0  # since a connection was last lost or closed
        self._limit = math.inf
        self._refused_at = -math.inf
        self._growth_interval = GROWTH_INTERVALS[0]

    def acquire(self, began_at: float, *, is_single: bool) -> Lease:
        """Waits until the rate allows a mail, and a connection is idle or may be opened. The mail has been waiting
        since ``began_at``. Raises NoConnection."""
        lease = Lease(rank=began_at - HEAD_START if is_single else began_at)
        with self._changed:
            self._waiting.append(lease)
            try:
                while delay := self._try_to_grant(lease):
                    is_shut_out = not self._leases and not self._has_room()
                    if is_shut_out and time.monotonic() - began_at >= PATIENCE:
                        raise NoConnection
                    self._changed.wait(min(delay, POLL_INTERVAL))
            finally:
                self._waiting.remove(lease)
                self._changed.notify_all()
        return lease

    def _try_to_grant(self, lease: Lease) -> float:
        """Grants the lease and returns 0 if it is its turn. Otherwise returns the seconds to wait."""
        if lease is not min(self._waiting, key=attrgetter("rank")) or not self._has_room():
            return POLL_INTERVAL
        if delay := self._throttle.try_start():
            return delay
        if self._idle:
            lease.connection, _ = self._idle.popitem()
        self._leases.append(lease)
        return 0.0

    def _has_room(self) -> bool:
        if self._idle:
            return True
        opening_count = sum(lease.connection is None for lease in self._leases)
        if opening_count >= max(1, self._opened_count):
            return False
        if self._limit == math.inf:
            return True
        seconds = time.monotonic() - self._refused_at
        return seconds >= GROWTH_INTERVALS[0] and len(self._leases) < self._limit + seconds // self._growth_interval

    def opened(self, lease: Lease, connection: Connection) -> None:
        """Adds the connection that the holder of the lease has opened."""
        with self._changed:
            if lease.connection is None:
                lease.connection = connection
                self._opened_count += 1
                self._changed.notify_all()

    def discard(self, lease: Lease) -> None:
        """Closes the lease's connection, which has failed."""
        with self._changed:
            connection, lease.connection = lease.connection, None
            self._opened_count = 0
        if connection is not None:
            connection.close()

    def has_other_connections(self, lease: Lease) -> bool:
        with self._changed:
            return any(other.connection is not None and other is not lease for other in self._leases)

    def stop_growing(self, lease: Lease) -> None:
        """Keeps the pool at its size without this lease for a while, because the server has refused it."""
        shortest, longest = GROWTH_INTERVALS
        with self._changed:
            now = time.monotonic()
            interval = now - self._refused_at
            self._growth_interval = shortest if interval > 2 * longest else min(max(shortest, 2 * interval), longest)
            self._refused_at = now
            self._leases.remove(lease)
            self._limit = len(self._leases) + len(self._idle)
            if not self._limit:
                self._growth_interval = min(self._growth_interval, MAX_SHUT_OUT_INTERVAL)

    def forget_limit(self) -> None:
        with self._changed:
            self._limit = math.inf

    def release(self, lease: Lease) -> None:
        """Ends the lease, and keeps its connection for the next mail if it has one."""
        with self._changed:
            if lease in self._leases:
                self._leases.remove(lease)
            if lease.connection is not None:
                self._idle[lease.connection] = time.monotonic()
                self._start_idle_timer()
            self._changed.notify_all()

    def _start_idle_timer(self) -> None:
        if self._idle_timer is not None or not self._idle:
            return
        delay = next(iter(self._idle.values())) + IDLE_TIMEOUT - time.monotonic()
        timer = threading.Timer(delay, self.close_idle, [IDLE_TIMEOUT])
        timer.name = "postroom-email-idle"
        timer.daemon = True
        try:
            Context().run(timer.start)  # Its thread must not inherit the context of this job.
        except RuntimeError:  # The system refuses a thread. The mail was sent, so this must not fail it.
            return
        self._idle_timer = timer

    def close_idle(self, min_seconds: float = 0.0) -> None:
        """Closes the connections that have been idle for at least so many seconds."""
        with self._changed:
            now = time.monotonic()
            connections = [connection for connection, used_at in self._idle.items() if now - used_at >= min_seconds]
            for connection in connections:
                del self._idle[connection]
                self._opened_count = 0
            if self._idle_timer is not None:
                self._idle_timer.cancel()
                self._idle_timer = None
            self._start_idle_timer()
        for connection in connections:
            connection.close()
