"""``python -m benchmarks.apps.everyday SECONDS INVITATIONS [SEED JOB]`` waits for a worker, and then enqueues the
traffic, or only that of one job."""

import sys
import time

from testbed.apps.record import folder
from testbed.waiting import eventually

from .jobs import ENQUEUE
from .traffic import PING, SEED, plan

SETTLING_SECONDS = 2.0
"""When one process of a worker has run a job, its others may still be starting."""


def main(seconds: float, invitations: int, seed: int | str = SEED, job: str = "") -> None:
    ENQUEUE[PING](time.monotonic(), 0.0, 0.0)
    eventually((folder() / f"ends-{PING}").exists, "the worker runs no job")
    time.sleep(SETTLING_SECONDS)
    began = time.monotonic()
    for call in plan(seconds, invitations, int(seed)):
        if job not in ("", call.job):
            continue
        time.sleep(max(0, began + call.at - time.monotonic()))
        ENQUEUE[call.job](time.monotonic(), call.cpu, call.wait)


if __name__ == "__main__":
    main(float(sys.argv[1]), int(sys.argv[2]), *sys.argv[3:])
