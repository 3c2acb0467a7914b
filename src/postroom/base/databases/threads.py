"""The threads that block on behalf of a task that has a transaction open."""

from functools import cache
from typing import Final

from postroom.base.system.isolated_threads import IsolatedThreadPool

MAX_THREADS: Final = 1000
"""The maximum number of threads, which is meant never to be reached.

Each call has a connection, so their pool is the real limit. With fewer threads, as in the loop's default executor,
calls that wait for a lock could occupy them all while the lock's holder needs one."""


@cache
def transaction_threads(pid: int) -> IsolatedThreadPool:
    """Returns this process's threads for work that a task with an open transaction waits for.

    ``pid`` is only the key of the cache, so that a forked process gets threads of its own.
    """
    return IsolatedThreadPool(MAX_THREADS, "postroom-transaction")
