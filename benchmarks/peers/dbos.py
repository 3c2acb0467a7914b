"""DBOS Transact, for the bench ``flows``: workflows of trivial steps, in one process.

``python -m benchmarks.peers.dbos NAME WORKFLOWS`` runs so many of those that ``WAYS`` names, on the PostgreSQL that
POSTROOM_BROKER names. They are there before the queue that runs them.

Queues, also for steps side by side: https://docs.dbos.dev/python/tutorials/queue-tutorial
Threads, connections and polling: https://docs.dbos.dev/python/reference/configuration
"""

import os
import sys
import time

from dbos import DBOS

from benchmarks.apps.record import record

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

if __name__ == "__main__":
    way = WAYS[sys.argv[1]]
    DBOS.launch()
    workflows = [DBOS.enqueue_workflow("flows", way, number) for number in range(int(sys.argv[2]))]
    DBOS.register_queue("steps", worker_concurrency=TOGETHER, polling_interval_sec=POLLING)
    DBOS.register_queue("flows", worker_concurrency=TOGETHER, polling_interval_sec=POLLING)
    for workflow in workflows:
        workflow.get_result()
    DBOS.destroy()
