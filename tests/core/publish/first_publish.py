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


def from_threads(_: float) -> None:
    published: list[str] = []
    threads = [
        threading.Thread(target=lambda: published.append(queue_json_publish(queue, 1)))
        for _ in range(int(sys.argv[3]))
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(*published)


def amid_a_signal(moment: float) -> None:
    """``moment``: seconds until the signal comes."""
    handled: list[str] = []
    signal.signal(signal.SIGALRM, lambda *_: handled.append(queue_json_publish(queue, 2)))
    signal.setitimer(signal.ITIMER_REAL, moment)
    print(queue_json_publish(queue, 1))
    while not handled:
        time.sleep(0.001)
    print(*handled)


def in_fork(publish: Callable[[float], None], moment: float) -> float:
    """Returns how many seconds it took."""
    started = time.monotonic()
    pid = os.fork()
    if pid == 0:
        try:
            publish(moment)
            sys.stdout.flush()
        except BaseException:  # noqa: BLE001 - the parent tells
            sys.excepthook(*sys.exc_info())
            os._exit(1)
        os._exit(0)
    if os.waitpid(pid, 0)[1]:
        sys.exit(f"failed, with the signal after {moment:.4f} s")
    return time.monotonic() - started


if __name__ == "__main__":
    publish = {"threads": from_threads, "signal": amid_a_signal}[sys.argv[1]]
    processes = int(sys.argv[2])
    whole = in_fork(publish, 1e-6)
    for number in range(1, processes):
        in_fork(publish, whole * number / processes)
