"""Cancels, drops or erases Ada's events. The arguments are a queue and the actions.

It is a process of its own, for the same reason as ``requeue``.
"""

import fcntl
import json
import re
import secrets
import sys
import time
from typing import Literal

from soaks.chaos.history import ADA, REMOVERS_LOCK, Remove, Removed, write
from testbed.apps.record import folder

from .commands import CommandFailedError, postroom, search_for
from .queues import PLAN


def main(queue: str, *actions: str) -> None:
    with (folder() / REMOVERS_LOCK).open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        for action in actions:
            if action in ("cancel", "drop"):
                act_on_search(action, queue)
            elif not erase() and PLAN.broker != "rabbitmq":
                erase()  # as its output asks
            time.sleep(0.3)


def act_on_search(action: Literal["cancel", "drop"], queue: str) -> None:
    write(Remove(time.monotonic(), removal := secrets.token_hex(6), action, queue))
    found, notes = search_for(ADA, "--queue", queue, f"--{action}", "--yes")
    count = int(re.findall(rf"^(\d+) jobs? of {queue} (?:cancelled|dropped)", notes, re.MULTILINE)[0]) if found else 0
    write(Removed(time.monotonic(), removal, found, count))


def erase() -> bool:
    """Returns whether the erasure is complete. On RabbitMQ none is while a consumer runs, but the dead letters must
    be gone all the same."""
    write(Remove(time.monotonic(), removal := secrets.token_hex(6), "erase"))
    dead, _ = search_for(ADA, "--state", "dead")
    try:
        output = postroom("erase", ADA, "--yes", "--json")
    except CommandFailedError as error:
        if not (output := error.output):
            raise
    left = json.loads(output)["left"]
    has_failed = any("could not be searched" in sentence for sentence in left)
    write(Removed(time.monotonic(), removal, dead, 0 if has_failed else len(dead), complete=not left))
    return not left


if __name__ == "__main__":
    main(*sys.argv[1:])
