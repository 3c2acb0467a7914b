"""A job with the options in the JSON object ``OPTIONS``, and one that takes a thread for as long as a test wants."""

import json
import os

from postroom import job

from .acts import act


@job("sync", **json.loads(os.environ["OPTIONS"]))
def sync(n: int, seconds: float, key: str = "") -> None:
    act({"do": "wait", "n": n, "seconds": seconds})


@job("report", concurrency=1)
def report() -> None:
    act({"do": "wait", "n": "report", "seconds": 290})
