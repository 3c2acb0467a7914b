"""Stores the rows that handlers have left as their ``LastWrite``, while their threads go on with further events.

The rows of all events that end during one commit share the next. The consumer sends an executor only a limited number
of events without an outcome, which limits the rows that wait.
"""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec import Struct

from postroom.base.system.threads import ServiceThread, sleep
from postroom.core.runtime.attempt import LastWrite, StoreRows

from .own_thread import exit_on_error

GATHER_TIME: Final = 0.005
"""Seconds after a commit for which rows gather, if the handlers have further events to run meanwhile."""
MAX_WAIT: Final = 150.0
"""Seconds for which a process that ends waits for the rows. The events of those that are not stored run again."""


class PendingWrite(Struct):
    """``settle`` gets the error if the row could not be stored. ``flush`` is called once for all rows of a commit.
    ``idle`` means that no other event of the queue waits."""

    write: LastWrite
    settle: Callable[[Exception | None], None]
    flush: Callable[[], object]
    idle: bool


def _store_all(pending_writes: list[PendingWrite]) -> None:
    groups: defaultdict[StoreRows, list[PendingWrite]] = defaultdict(list)
    for pending in pending_writes:
        groups[pending.write.store].append(pending)
    for store, group in groups.items():
        errors = store([pending.write.row for pending in group])
        for pending, error in zip(group, errors, strict=True):
            pending.settle(error)
    for flush in {pending.flush for pending in pending_writes}:
        flush()
    if not pending_writes[-1].idle:
        sleep(GATHER_TIME)


_thread: Final = ServiceThread[PendingWrite](
    "postroom-last-writes", partial(exit_on_error, _store_all), end=lambda: None
)


def store_soon(pending: PendingWrite) -> None:
    _thread.put(pending)


def wait_until_stored() -> None:
    _thread.close(MAX_WAIT)
