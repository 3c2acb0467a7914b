"""One job with the options in the variable OPTIONS. ``python -m benchmarks.apps.keys COUNT KEYS SECONDS [PREFIX]``
enqueues so many calls with so many keys in turn."""

import json
import os
import sys
import time

from postroom import job

_effects = os.open(f"{os.environ['SCENE_FOLDER']}/effects", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


@job(concurrency=8, **json.loads(os.environ["OPTIONS"]))
def work(key: str, seconds: float) -> None:
    os.write(_effects, f"{time.time()} {key}\n".encode())
    if seconds:
        time.sleep(seconds)


if __name__ == "__main__":
    count, keys, seconds, prefix = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), "".join(sys.argv[4:])
    for start in range(0, count, 50_000):
        work.enqueue_many(
            (f"{prefix}{number % keys}", seconds) for number in range(start, min(count, start + 50_000))
        )
    print(time.time())
