"""DBOS Transact, for the row ``short`` of the bench ``flows``: the flows of ``benchmarks.apps.short_flows``.

``python -m benchmarks.peers.dbos_short`` uses the PostgreSQL that POSTROOM_BROKER names, and its commits wait for the
disk. For each line ``NAME WORKFLOWS TOGETHER`` on its standard input, it runs so many workflows, so many at a time,
and prints the seconds. It calls them directly, which is quicker than a queue.

Steps at the same time: https://docs.dbos.dev/python/tutorials/workflow-tutorial
"""

import asyncio
import inspect
import os
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

from dbos import DBOS

SLEEP = 1.5  # as in benchmarks.apps.short_flows

DBOS(
    config={
        "name": "short-flows",
        "system_database_url": os.environ["POSTROOM_BROKER"],
        "sys_db_pool_size": 32,
        "log_level": "ERROR",
    }
)


@DBOS.step()
def add(number: int) -> int:
    return number + 1


@DBOS.workflow()
def empty(number: int) -> None:
    pass


@DBOS.workflow()
def three_steps(number: int) -> None:
    for _ in range(3):
        number = add(number)


@DBOS.workflow()
def sleeping(number: int) -> None:
    number = add(number)
    DBOS.sleep(SLEEP)
    add(number)


@DBOS.workflow()
def child(number: int) -> int:
    return number + 1


@DBOS.workflow()
def three_parallel(number: int) -> None:
    """Each part is stored and recovered by itself, like an item of ``Run.each``."""
    for handle in [DBOS.start_workflow(child, number + offset) for offset in range(3)]:
        handle.get_result()


@DBOS.step()
async def async_add(number: int) -> int:
    return number + 1


@DBOS.workflow()
async def three_gathered(number: int) -> None:
    """The parts are async steps, which cannot leave the workflow's event loop."""
    await asyncio.gather(*(async_add(number + offset) for offset in range(3)))


WORKFLOWS = {
    "empty": empty,
    "three_steps": three_steps,
    "sleeping": sleeping,
    "three_parallel": three_parallel,
    "three_gathered": three_gathered,
}


def run_on_threads(workflow: Callable[[int], None], count: int, together: int) -> None:
    with ThreadPoolExecutor(together) as threads:
        list(threads.map(workflow, range(count)))


async def run_in_tasks(workflow: Callable[[int], Awaitable[None]], count: int, together: int) -> None:
    numbers = iter(range(count))

    async def run_some() -> None:
        for number in numbers:
            await workflow(number)

    await asyncio.gather(*(run_some() for _ in range(together)))


async def serve() -> None:
    DBOS.launch()
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, count, together = line.split()
        workflow = WORKFLOWS[name]
        began = time.monotonic()
        if inspect.iscoroutinefunction(workflow):
            await run_in_tasks(workflow, int(count), int(together))
        else:
            await asyncio.to_thread(run_on_threads, workflow, int(count), int(together))
        print(time.monotonic() - began, flush=True)


if __name__ == "__main__":
    asyncio.run(serve())
