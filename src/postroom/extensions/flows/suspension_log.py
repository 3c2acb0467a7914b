"""Logs what suspended flows wait for, without flooding the log when many start together."""

import logging
import time
from collections.abc import Iterator
from functools import lru_cache
from itertools import count
from typing import Final

from postroom.base.text.shell import shell_command

log = logging.getLogger("postroom")

MAX_PER_MINUTE: Final = 10
"""How many suspensions of one queue an executor logs at the level info."""


def log_suspension(queue: str, flow_id: str, awaited: str) -> None:
    number = next(_counter(queue, minute=time.monotonic() // 60))
    level = logging.INFO if number <= MAX_PER_MINUTE else logging.DEBUG
    log.log(level, "%s %s is suspended: the flow waits for %s", queue, flow_id, awaited)
    if number == MAX_PER_MINUTE + 1:
        command = shell_command(t"postroom flows {queue}")
        log.info("%s: further flows begin to wait in this minute; %s lists them", queue, command)


@lru_cache(1000)
def _counter(queue: str, minute: float) -> Iterator[int]:
    return count(1)
