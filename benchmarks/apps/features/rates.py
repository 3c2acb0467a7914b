"""A job with the rate in the variable RATE, which records when it starts."""

import os
import time

from postroom import job
from testbed.apps.record import record


@job(rate=f"{os.environ['RATE']}/s")
def call_partner(seconds: float) -> None:
    record(str(time.monotonic()))
    if seconds:
        time.sleep(seconds)
