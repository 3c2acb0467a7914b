"""Jobs for the commands to find. ``python -m benchmarks.apps.features.orders COUNT`` enqueues so many small orders,
and one reminder."""

import sys
from typing import Any

from postroom import job

REMINDER_ID = "reminder-1"


@job
def ship(number: int, email: str, lines: list[dict[str, Any]]) -> None:
    pass


@job
def remind() -> None:
    pass


if __name__ == "__main__":
    ship.enqueue_many([(number, "", []) for number in range(int(sys.argv[1]))])
    remind.with_options(job_id=REMINDER_ID).enqueue()
