"""The jobs of an ordinary web application, and when they arrive."""

import random

from msgspec import Struct

SEED = 1
SIZE_SIGMA = 0.6
LARGEST_SIZE = 2.5
"""A call takes at most this multiple of its kind's medians."""


class Kind(Struct, kw_only=True):
    """``rate`` calls arrive in a second. The median call computes for ``cpu`` seconds, and waits for ``wait``."""

    rate: float
    cpu: float
    wait: float


class Call(Struct, kw_only=True):
    """A call that is enqueued ``at`` so many seconds after the traffic has begun."""

    at: float
    job: str
    cpu: float
    wait: float


ORDINARY = {
    "touch": Kind(rate=8, cpu=0.002, wait=0.003),
    "mail": Kind(rate=3, cpu=0.005, wait=0.3),
    "webhook": Kind(rate=5, cpu=0.004, wait=0.5),
    "thumbnail": Kind(rate=2, cpu=0.08, wait=0.02),
    "report": Kind(rate=0.1, cpu=1.5, wait=0.2),
    "model": Kind(rate=1, cpu=0.005, wait=8),
}
SLOWEST = "model"
INVITE = "invite"
PING = "ping"
"""This job only shows that the worker is ready."""


def plan(seconds: float, invitations: int, seed: int = SEED) -> list[Call]:
    """Returns the same calls for each seed. Ordinary jobs arrive at random, and all invitations at half time."""
    generator = random.Random(seed)
    calls = [Call(at=seconds / 2, job=INVITE, cpu=0.003, wait=1.0)] * invitations
    for name, kind in ORDINARY.items():
        at = generator.expovariate(kind.rate)
        while at < seconds:
            size = min(LARGEST_SIZE, generator.lognormvariate(0, SIZE_SIGMA))
            calls.append(Call(at=at, job=name, cpu=kind.cpu * size, wait=kind.wait * size))
            at += generator.expovariate(kind.rate)
    return sorted(calls, key=lambda call: call.at)
