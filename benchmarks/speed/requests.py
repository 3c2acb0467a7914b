"""Requests of FastAPI that read or write with SQLAlchemy and enqueue a job, with their PostgreSQL as the broker.

If the variable BASELINE names the folder ``src`` of another checkout, both get their requests in turn, and this one
should not be slower beyond the noise of the measurement.
"""

import os
import subprocess
from functools import partial

from benchmarks.speed.bench import Figures, rounds
from benchmarks.speed.losses import purge_backlog
from testbed.result import Result
from testbed.scene import PRODUCT, ROOT, scene
from testbed.waiting import TIMEOUT

PATHS = ("blocking/read", "blocking/write", "async/read", "async/write")
ROUNDS, SECONDS = 41, 90
NOISE = 1.1


def run(short: bool = False) -> Result:
    result = Result("requests")
    checkouts = {"this": PRODUCT} | ({"baseline": os.environ["BASELINE"]} if "BASELINE" in os.environ else {})
    with scene("postgresql") as here:
        apps = {}
        enqueued = 0
        for name, source in checkouts.items():
            apps[name] = here.talk_to("-m", "benchmarks.apps.endpoints", PYTHONPATH=f"{source}:{ROOT}")
            for path in PATHS:
                enqueued += _measure(apps[name], path)["requests"]  # creates the tables, and warms up
        measures = {f"{name} {path}": partial(_measure, app, path) for path in PATHS for name, app in apps.items()}
        done, found = rounds(measures, 1 if short else ROUNDS, SECONDS)
        for app in apps.values():
            app.communicate(timeout=TIMEOUT)
        enqueued += sum(figures["requests"] for each in found.each.values() for figures in each)
        purge_backlog(here, ["send_receipt"], expected=enqueued)
    result.note(rounds=done, **found)
    result.at_least("rounds", done, 1)
    for path in PATHS if "baseline" in apps else ():
        ratio = found[f"this {path}"]["microseconds"] / found[f"baseline {path}"]["microseconds"]
        result.aim_at_most(f"{path}_to_baseline", ratio, NOISE)
    return result


def _measure(app: subprocess.Popen[str], path: str) -> Figures:
    print(f"/{path}", file=app.stdin, flush=True)
    requests, seconds = app.stdout.readline().split()
    return {"requests": int(requests), "microseconds": 1e6 * float(seconds) / int(requests)}
