"""One job on the queue ``QUEUE``, with the options in the JSON object ``OPTIONS``."""

import json
import os

from postroom import job

from .acts import act


@job(os.environ["QUEUE"], **json.loads(os.environ["OPTIONS"]))
def run(do: str = "ok", n: str = "", key: str = "a", seconds: float = 0) -> None:
    act({"do": do, "n": n, "seconds": seconds})
