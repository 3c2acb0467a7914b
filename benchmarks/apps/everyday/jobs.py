"""The jobs of ``traffic.py``, declared for the system in ``SYSTEM``. Each records its start and its end.

With ``LARGE`` set, the import is slow, needs much memory, and starts a thread, so that the process cannot be forked.
"""

import os
import threading
import time
from collections.abc import Callable

from testbed.apps.record import record

from .traffic import INVITE, ORDINARY, PING

SYSTEM = os.environ["SYSTEM"]
LARGE_IMPORT_SECONDS = 3.0
LARGE_IMPORT_BYTES = 200_000_000

if SYSTEM == "postroom":
    import postroom
else:
    import dramatiq
    from dramatiq.brokers.rabbitmq import RabbitmqBroker

    dramatiq.set_broker(RabbitmqBroker(url=os.environ["POSTROOM_BROKER"], confirm_delivery=True))


def _declare(name: str) -> Callable[[float, float, float], object]:
    """Returns the function that enqueues the job."""

    def run(enqueued: float, cpu: float, wait: float) -> None:
        record(f"{enqueued} {time.monotonic()}", f"starts-{name}")
        _compute(cpu)
        time.sleep(wait)
        record(f"{enqueued} {time.monotonic()}", f"ends-{name}")

    if SYSTEM == "postroom":
        return postroom.job(name)(run).enqueue
    # A careful user of Dramatiq gives bulk work its own queue.
    queue = "bulk" if name == INVITE else "default"
    return dramatiq.actor(run, actor_name=name, queue_name=queue).send


def _compute(seconds: float) -> None:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        sum(range(2000))


ENQUEUE = {name: _declare(name) for name in (*ORDINARY, INVITE, PING)}

if os.environ.get("LARGE"):
    _compute(LARGE_IMPORT_SECONDS)
    ballast = bytearray(b"x") * LARGE_IMPORT_BYTES
    threading.Thread(target=threading.Event().wait, daemon=True).start()
