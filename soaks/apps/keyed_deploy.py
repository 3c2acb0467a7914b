"""Jobs with an order and with a limit, as release 0.4 can declare them. Running this module enqueues some."""

import os
import sys
import time

from postroom import job

_effects = os.open(f"{os.environ['SCENE_FOLDER']}/effects", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def _work(queue: str, key: int, number: int) -> None:
    began = time.time()
    time.sleep(0.05)
    os.write(_effects, f"{queue} {key} {number} {began} {time.time()} {os.environ['CODE']}\n".encode())


@job(order_by="key", concurrency=4)
def ordered(key: int, number: int) -> None:
    _work("ordered", key, number)


@job(limit=1, limit_by="key", concurrency=4)
def limited(key: int, number: int) -> None:
    _work("limited", key, number)


if __name__ == "__main__":
    calls = [(number % 3, number) for number in range(int(sys.argv[1]), int(sys.argv[2]))]
    ordered.enqueue_many(calls)
    limited.enqueue_many(calls)
