"""DBOS Transact, for the bench ``flows``: workflows of trivial steps, in one process.

``python -m benchmarks.peers.dbos`` uses the PostgreSQL that POSTROOM_BROKER names. For each line ``NAME WORKFLOWS``
on its standard input, it runs so many of those that ``WAYS`` names at once, and then prints a line.

Queues, also for steps side by side: https://docs.dbos.dev/python/tutorials/queue-tutorial
Threads, connections and polling: https://docs.dbos.dev/python/reference/configuration
"""

import asyncio
import os
import sys
import time

from dbos import DBOS

from testbed.apps.record import record

STEPS, TOGETHER = 50, 16  # as in benchmarks.apps.flows
POLLING = 0.05

# Its commits do not wait for the disk, although those of Postroom's steps do. So the comparison favours DBOS.
DBOS(
    config={
        "name": "flows",
        "system_database_url": f"{os.environ['POSTROOM_BROKER']}?options=-csynchronous_commit%3Doff",
        "sys_db_pool_size": 2 * TOGETHER,
        "log_level": "ERROR",
    }
)


@DBOS.step()
def add(number: int) -> int:
    return number + 1


@DBOS.workflow()
def sequence(number: int) -> int:
    record(f"{time.monotonic()}", "began")
    for _ in range(STEPS):
        number = add(number)
    record(f"{time.monotonic()}", "ended")
    return number


@DBOS.workflow()
def parallel(number: int) -> int:
    record(f"{time.monotonic()}", "began")
    steps = [DBOS.enqueue_workflow("steps", add, each) for each in range(number, number + STEPS)]
    total = sum(step.get_result(polling_interval_sec=POLLING) for step in steps)
    record(f"{time.monotonic()}", "ended")
    return total


@DBOS.step()
async def async_add(number: int) -> int:
    return number + 1


@DBOS.workflow()
async def async_sequence(number: int) -> int:
    record(f"{time.monotonic()}", "began")
    for _ in range(STEPS):
        number = await async_add(number)
    record(f"{time.monotonic()}", "ended")
    return number


@DBOS.workflow()
async def async_parallel(number: int) -> int:
    record(f"{time.monotonic()}", "began")
    steps = [await DBOS.enqueue_workflow_async("steps", async_add, each) for each in range(number, number + STEPS)]
    total = sum([await step.get_result(polling_interval_sec=POLLING) for step in steps])
    record(f"{time.monotonic()}", "ended")
    return total


WAYS = {
    "sequence": sequence,
    "parallel": parallel,
    "async-sequence": async_sequence,
    "async-parallel": async_parallel,
}


async def serve() -> None:
    DBOS.launch()
    await DBOS.register_queue_async("steps", worker_concurrency=TOGETHER, polling_interval_sec=POLLING)
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, number = line.split()
        if name.startswith("async"):
            for handle in [await DBOS.start_workflow_async(WAYS[name], each) for each in range(int(number))]:
                await handle.get_result()
        else:
            await asyncio.to_thread(run, name, int(number))
        print("done", flush=True)


def run(name: str, workflows: int) -> None:
    for handle in [DBOS.start_workflow(WAYS[name], each) for each in range(workflows)]:
        handle.get_result()


if __name__ == "__main__":
    asyncio.run(serve())
