"""A job that waits, declared for the system in ``SYSTEM``. It records its start, with ``WORKER``, and its end.

``python -m fleet SECONDS COUNT`` enqueues a backlog of jobs that take so many seconds on average.
Without ``COUNT``, it enqueues jobs at a steady rate until the file ``enough`` exists.
"""

import os
import random
import sys
import time

from testbed.apps.record import folder, record

JOBS_A_SECOND = 4
SEED = 1


def work(number: int, seconds: float) -> None:
    record(f"{number} {time.monotonic()} {os.environ['WORKER']}", "starts")
    time.sleep(seconds)
    record(f"{number} {time.monotonic()}", "ends")


if os.environ["SYSTEM"] == "postroom":
    import postroom

    send = postroom.job("work")(work).enqueue
else:
    import dramatiq
    from dramatiq.brokers.rabbitmq import RabbitmqBroker

    dramatiq.set_broker(RabbitmqBroker(url=os.environ["POSTROOM_BROKER"], confirm_delivery=True))
    send = dramatiq.actor(work).send


def main(mean_seconds: float, count: int | None = None) -> None:
    durations = random.Random(SEED)
    number = 0
    while number != count and not (folder() / "enough").exists():
        record(f"{number} {time.monotonic()}", "enqueues")
        send(number, mean_seconds * durations.uniform(0.5, 1.5))
        number += 1
        if count is None:
            time.sleep(1 / JOBS_A_SECOND)


if __name__ == "__main__":
    main(float(sys.argv[1]), *map(int, sys.argv[2:]))
