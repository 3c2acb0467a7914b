"""Publishes for the first time in many processes: from threads at once, or while a signal handler publishes too.

Arguments: ``threads`` or ``signal``, the number of processes, and of threads in each.

Only Postroom is imported here: the first publish imports the broker's modules. Prints the ids of all events.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable

from postroom import Queue, queue_json_publish

queue = Queue("first_publish", int)


def publish_from_threads(_: float) -> None:
    event_ids: list[str] = []
    threads = [
        threading.Thread(target=lambda: event_ids.append(queue_json_publish(queue, 1)))
        for _ in range(int(sys.argv[3]))
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(*event_ids)


def publish_with_signal(signal_delay: float) -> None:
    """Publishes an event, while a signal handler publishes another after ``signal_delay`` seconds."""
    handler_event_ids: list[str] = []
    signal.signal(signal.SIGALRM, lambda *_: handler_event_ids.append(queue_json_publish(queue, 2)))
    signal.setitimer(signal.ITIMER_REAL, signal_delay)
    print(queue_json_publish(queue, 1))
    while not handler_event_ids:
        time.sleep(0.001)
    print(*handler_event_ids)


def run_in_fork(publish: Callable[[float], None], signal_delay: float) -> float:
    """Calls ``publish`` in a child process, and returns the elapsed seconds."""
    started_at = time.monotonic()
    pid = os.fork()
    if pid == 0:
        try:
            publish(signal_delay)
            sys.stdout.flush()
        except BaseException:  # noqa: BLE001 - the parent reports the failure
            sys.excepthook(*sys.exc_info())
            os._exit(1)
        os._exit(0)
    if os.waitpid(pid, 0)[1]:
        sys.exit(f"failed, with the signal after {signal_delay:.4f} s")
    return time.monotonic() - started_at


if __name__ == "__main__":
    publish = {"threads": publish_from_threads, "signal": publish_with_signal}[sys.argv[1]]
    processes = int(sys.argv[2])
    publish_seconds = run_in_fork(publish, 1e-6)
    for number in range(1, processes):
        run_in_fork(publish, publish_seconds * number / processes)
