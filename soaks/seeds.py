"""Decides which rounds a generated soak plays, and when it ends."""

import itertools
import random
import time
from collections.abc import Iterator

MOST_FAILURES = 10


class Seeds:
    """Yields ``seed`` and the seeds that follow it for so many ``seconds``. A seed without seconds is one round, and
    so is the short form. The soak records its failed rounds in ``failed``, and ten of them end the run."""

    def __init__(self, short: bool, seed: int | None, seconds: float | None, default_seconds: float) -> None:
        if seconds is None:
            seconds = 0.0 if short or seed is not None else default_seconds
        self.first = random.randrange(10**9) if seed is None else seed
        self.failed: dict[int, list[str]] = {}
        self._deadline = time.monotonic() + seconds

    def __iter__(self) -> Iterator[int]:
        for seed in itertools.count(self.first):
            yield seed
            if time.monotonic() >= self._deadline or len(self.failed) >= MOST_FAILURES:
                return
