"""Schedules and a job that streams. ``python -m benchmarks.apps.saas WHAT NUMBER`` prepares or measures them."""

import asyncio
import json
import os
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

from postroom import Schedules, job, write_output
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.extensions.schedules.changes import StoredSchedule
from postroom.extensions.schedules.store import ScheduleStore
from testbed.descriptors import open_files

schedules = Schedules()


@job
def report(customer: int) -> None:
    with Path(os.environ["SCENE_FOLDER"], "effects").open("a") as file:
        file.write(f"{customer}\n")


@job(keep_results=600)
async def stream(seconds: int, rate: int) -> None:
    began = time.time()
    for number in range(seconds * rate):
        await asyncio.sleep(max(0.0, began + number / rate - time.time()))
        write_output(time.time())


def store_schedules(count: int, due_in: float) -> dict[str, float]:
    """Writes the schedules' rows, which is quicker than setting them."""
    store, due = ScheduleStore(), datetime.fromtimestamp(int(time.time() + due_in), UTC)
    times = ScheduleTimes(cron=f"{due.second} {due.minute} {due.hour} * * *")

    def add(customer: int) -> None:
        store.swap(
            None,
            StoredSchedule(
                f"{due_in}-{customer}", "report", {"customer": customer}, 1, is_call=True, times=times, next=due
            ),
        )

    with ThreadPoolExecutor(100) as threads:
        list(threads.map(add, range(count)))
    return {"due": due.timestamp()}


async def read(jobs: int, readers: int, rate: int) -> dict[str, float]:
    async def delays_of(event_id: str) -> list[float]:
        return [time.time() - chunk.value async for chunk in stream.output(event_id)]

    ids = await stream.aenqueue_many([(5, rate)] * jobs)
    began = time.process_time(), time.time()
    delays = await asyncio.gather(*(delays_of(ids[number % jobs]) for number in range(readers)))
    files = open_files(os.getpid())
    return {
        "median_ms": 1000 * statistics.median(delay for of_reader in delays for delay in of_reader),
        "missing": readers * 5 * rate - sum(map(len, delays)),
        "connections": sum(file.startswith("socket:") or file.endswith(".db") for file in files),
        "cores": (time.process_time() - began[0]) / (time.time() - began[1]),
    }


if __name__ == "__main__":
    what, *numbers = sys.argv[1:]
    figures = store_schedules(*map(int, numbers)) if what == "store" else asyncio.run(read(*map(int, numbers)))
    print(json.dumps(figures))
