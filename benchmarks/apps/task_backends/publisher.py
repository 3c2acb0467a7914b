"""Migrates the database, and then enqueues tasks for ``benchmarks.speed.jobs_bench.Site.ask``."""

import json
import os
import sys
import time
from statistics import median

import django

django.setup()

from django.core.management import call_command  # noqa: E402
from django.db import connection, transaction  # noqa: E402

from benchmarks.apps.task_backends import tasks  # noqa: E402


def enqueue(task_name: str, path: str, count: int) -> None:
    """Enqueues in one transaction, so that the worker finds the whole backlog at once."""
    task = getattr(tasks, task_name)
    with transaction.atomic():
        for number in range(count):
            task.enqueue(path, number)


def time_enqueues(count: int) -> dict[str, float]:
    """A commit that waits for the disk hides what other threads do meanwhile. So the CPU time of the whole process
    is measured too, and the duration of commits that do not wait, as with a fast disk."""
    start = time.process_time()
    outside = _median_enqueue_ms(count)
    cpu = 1000 * (time.process_time() - start) / count
    with connection.cursor() as cursor:
        cursor.execute("SET synchronous_commit = off")
        without_disk = _median_enqueue_ms(count)
        cursor.execute("RESET synchronous_commit")
    with transaction.atomic():
        inside = _median_enqueue_ms(count)
    return {
        "outside_ms": outside,
        "outside_cpu_ms": cpu,
        "without_disk_ms": without_disk,
        "in_transaction_ms": inside,
    }


def _median_enqueue_ms(count: int) -> float:
    durations = []
    for number in range(count):
        start = time.perf_counter()
        tasks.empty.enqueue(os.devnull, number)
        durations.append(time.perf_counter() - start)
    return 1000 * median(durations)


if __name__ == "__main__":
    call_command("migrate", verbosity=0)
    print("null", flush=True)
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(globals()[name](*arguments)), flush=True)
