"""``python -m soaks.apps.failing_site SECONDS KINDS``: reports up to 5,000 errors a second.

Writes a line of JSON: the number of errors, how long a thread of the application waited for a report (the median and
the 99th percentile), and the most memory that the process has had, in MB."""

import json
import os
import sys
import time
from pathlib import Path
from statistics import quantiles

import django
import sentry_sdk
from sentry_sdk.envelope import Envelope

from postroom.processors.errors.transport import QueueTransport
from testbed.processes import peak


class Remembering(QueueTransport):
    """Keeps the library's own envelope, because making one takes far longer than reporting it."""

    def capture_envelope(self, envelope: Envelope) -> None:
        self.last = envelope


def envelopes(kinds: int) -> list[Envelope]:
    """What Sentry's library makes of an exception in ten functions, with its variables."""
    transport = Remembering()
    sentry_sdk.init(transport=transport, default_integrations=False)
    made = []
    for number in range(kinds):
        try:
            _fail(10, number)
        except ValueError as error:
            with sentry_sdk.new_scope() as scope:
                scope.fingerprint = ["{{ default }}", f"kind {number}"]
                sentry_sdk.capture_exception(error)
        made.append(transport.last)
    return made


def _fail(depth: int, number: int) -> None:
    text, numbers = "x" * 200, list(range(depth))
    if depth:
        _fail(depth - 1, number)
    raise ValueError(f"{number} is wrong, as {len(text)} and {len(numbers)}")


def main(seconds: float, kinds: int) -> None:
    django.setup()
    made = envelopes(kinds)
    transport = QueueTransport()
    waited: list[float] = []
    end = time.perf_counter() + seconds
    # The first error of a kind takes longer. Even on a starved machine, most must be repeats.
    while time.perf_counter() < end or len(waited) < 10 * kinds:
        for _ in range(50):
            before = time.perf_counter()
            transport.capture_envelope(made[len(waited) % kinds])
            waited.append(time.perf_counter() - before)
        time.sleep(0.01)
    cuts = quantiles(waited, n=100)
    line = {
        "errors": len(waited),
        "median": cuts[49],
        "p99": cuts[98],
        "memory": peak(os.getpid()),
    }
    with (Path(os.environ["SCENE_FOLDER"]) / "effects").open("a") as file:
        file.write(json.dumps(line) + "\n")


if __name__ == "__main__":
    main(float(sys.argv[1]), int(sys.argv[2]))
