"""Compares a job's attempts with what its options promise."""

from collections.abc import Iterator
from typing import Any

from soaks.deploy_options.plan import WORKERS, Attempt

LIMITS = {"limit": 1, "total_limit": 1, "concurrency": WORKERS, "max_concurrency": WORKERS}
"""The options that limit simultaneous calls, each with the factor that gives the limit for all workers."""
RATES = ("rate", "total_rate")
MEASURED = {*LIMITS, *RATES, "order_by"}


def broken_promises(options: dict[str, Any], attempts: list[Attempt], enqueued: float) -> Iterator[str]:
    """Judges calls of one key, which were enqueued in the order of their numbers from the time ``enqueued`` on."""
    attempts = sorted(attempts, key=lambda attempt: attempt.began)
    peak = max(sum(other.began <= attempt.began < other.ended for other in attempts) for attempt in attempts)
    for name, factor in LIMITS.items():
        if name in options and peak > options[name] * factor:
            yield f"{peak} calls ran at once despite {name}={options[name]}"
    seconds = attempts[-1].began - enqueued
    for name in RATES:
        # Each worker may start one call at the same moment.
        if name in options and len(attempts) > WORKERS + seconds * float(options[name].removesuffix("/s")):
            yield f"{len(attempts)} calls started in {seconds:.2f} s despite {name}={options[name]}"
    numbers = [attempt.number for attempt in attempts]
    if "order_by" in options and (peak > 1 or numbers != sorted(numbers)):
        yield f"the calls ran in the order {numbers}, up to {peak} at once, despite order_by"


def expected_problem(job: str, published: dict[str, Any], current: dict[str, Any]) -> str | None:
    """If the manual says that a call must wait for another release, returns a pattern for the line that
    ``check problems`` must print. ``published`` and ``current`` are the job's options in publisher and workers."""
    if published.get("version", 1) > current.get("version", 1):
        return rf"\b{job}[: ].*\[needs-newer-code\]"
    queue = published.get("queue", job)
    if queue != current.get("queue", job):
        return rf"\b{queue}[: ].*No worker"
    return None
