"""Migrates the database, prints a line, and then publishes jobs on request. Each line of its input is a JSON list of
a function's name and arguments, and is answered by a line with the function's result."""

import asyncio
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import django

django.setup()

from django.conf import settings  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import connection, transaction  # noqa: E402
from django.db.models import Max, Min  # noqa: E402

from benchmarks.apps.orders.client import aget, get  # noqa: E402
from benchmarks.apps.orders.loops import LOOPS  # noqa: E402
from benchmarks.apps.orders.models import Order, Record  # noqa: E402
from benchmarks.apps.orders.tasks import empty, send  # noqa: E402

LONGEST = 30.0
LOOP = getattr(settings, "LOOP", "plain")


def orders(jobs: int, queues: list[str], expected: float = 0.0) -> float:
    """Has so many orders processed. Returns the jobs a second from the end of the first one to the end of the last
    one. Exits unless each has run exactly once. It leaves a worker undisturbed for the ``expected`` seconds."""
    with transaction.atomic():
        with connection.cursor() as cursor:  # Its lock also holds back the jobs that are sent before the commit.
            cursor.execute(f"TRUNCATE {Order._meta.db_table}")
        keys = [order.pk for order in Order.objects.bulk_create(Order() for _ in range(jobs))]
        for pk in keys:
            send(queues[pk % len(queues)], pk)
        if LOOP == "results":
            Record.objects.bulk_create(Record(pk) for pk in keys)
    if settings.SYSTEM == "loop":
        for pk in keys:
            LOOPS[LOOP](pk)
    else:
        time.sleep(expected)
    deadline = time.monotonic() + LONGEST
    while Order.objects.filter(runs=0).exists() and time.monotonic() < deadline:
        time.sleep(0.05)
    if wrong := Order.objects.exclude(runs=1).count():
        sys.exit(f"{wrong} of {jobs} jobs have not run exactly once")
    times = Order.objects.aggregate(first=Min("done"), last=Max("done"))
    return (jobs - 1) / (times["last"] - times["first"]).total_seconds()


def publish(numbers: list[int], queues: list[str]) -> None:
    """Publishes a job for each number, to the queues in turn."""
    with transaction.atomic():
        for index, number in enumerate(numbers):
            send(queues[index % len(queues)], number)


def backlog(tasks: int) -> None:
    """Publishes tasks that only record their time."""
    with transaction.atomic():
        for _ in range(tasks):
            empty.delay()


def in_threads(jobs: int, concurrency: int) -> None:
    """Makes the requests of the waiting jobs without a queue."""
    with ThreadPoolExecutor(concurrency) as threads:
        list(threads.map(get, range(jobs)))


def in_tasks(jobs: int, concurrency: int) -> None:
    """Does the same in async tasks."""
    numbers = iter(range(jobs))

    async def some() -> None:
        for number in numbers:
            await aget(number)

    async def together() -> None:
        await asyncio.gather(*(some() for _ in range(concurrency)))

    asyncio.run(together())


if __name__ == "__main__":
    call_command("migrate", run_syncdb=True, verbosity=0)
    print("null", flush=True)
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(globals()[name](*arguments)), flush=True)
