"""Two jobs whose durations scatter. One only waits, and the other calls a partner that is easily overloaded.

As a program, it enqueues so many of each as its argument says.
"""

import os
import random
import sys
import time
from urllib.request import urlopen

from postroom import job
from testbed.apps.record import record

from .partners import scattered_seconds


@job(max_attempts=1)
def wait(seed: int) -> None:
    began = time.monotonic()
    time.sleep(5 * scattered_seconds(random.Random(seed)))
    record(f"{began} {time.monotonic()}", "wait")


@job(max_attempts=1)
def call(seed: int) -> None:
    began = time.monotonic()
    urlopen(f"http://127.0.0.1:{os.environ['PARTNERS_PORT']}/scattered").close()
    record(f"{began} {time.monotonic()}", "call")


if __name__ == "__main__":
    for each in (wait, call):
        each.enqueue_many([(seed,) for seed in range(int(sys.argv[1]))])
